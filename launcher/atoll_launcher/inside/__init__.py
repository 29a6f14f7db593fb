"""The part of `atoll run` that runs in the processes of a script. Start at `hooks`."""
