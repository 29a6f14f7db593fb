"""Divides the streams of other libraries. Each has a folder or a file of its name."""
