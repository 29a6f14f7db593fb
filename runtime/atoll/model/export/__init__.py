"""Turns a checkpoint into a model folder. `atoll.model.export.checkpoint` is the entry point.

While the job trains, `description` records what the tensors alone do not say. An export reads both
(`trained`), and lets `atoll.trainers.huggingface` rebuild the job's model on its base, write it,
and load it again to compare. Other models are written under their own names
(`plain`), and so is an EMA that the script keeps (`averages`).

This package is private, except for the names that the API reference lists.
"""
