"""`atoll run`, which starts and supervises the islands of this machine.

Start at `run.py`, which builds a `JobPlan`. `running/job.py` executes the plan by connecting the
pure state machine in `supervision/` to the processes in `processes/`.
"""
