"""`atoll.Auto`: `recipe` has its rules, `policy` feeds them, and `method` assembles the parts.

`fragments` cuts the model, and `decisions` records and describes the choices.

This package is private, except for the names that the API reference lists.
"""
