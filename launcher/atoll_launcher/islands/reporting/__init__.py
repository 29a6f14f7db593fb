"""What a launcher tells the user and the coordinator. Start at `announcer.py`."""
