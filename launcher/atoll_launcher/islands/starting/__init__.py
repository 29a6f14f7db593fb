"""What is checked, resolved and awaited before any island starts. Start at `job_plan.py`."""
