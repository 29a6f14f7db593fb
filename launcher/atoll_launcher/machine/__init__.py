"""Finds this machine's accelerators and addresses, and asks it for ports and time to stop."""
