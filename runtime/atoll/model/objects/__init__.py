"""Reads, encodes and loads the state of one object, such as an optimizer or a generator."""
