"""Reads and exports the models of other libraries. Each has a folder or a file of its name."""
