"""TRL, whose trainers get the callback for Transformers."""
