"""What the launcher learns of its machine and asks of it: accelerators, addresses, ports, time."""
