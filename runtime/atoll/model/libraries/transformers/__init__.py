"""Exports a model of Transformers or peft: `rebuild` makes it, and `pretrained` writes it."""
