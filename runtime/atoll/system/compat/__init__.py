"""Keeps programs working that were written for an earlier release.

`moved` has the former paths and `tables` the former names, so that no other module has to carry
them. `import_hooks` applies both when a module is imported, with the forwarders of `aliases` and a
warning that names the replacement. Where an internal class was rebuilt, its former name gives the
successor, whose arguments may differ. `atoll.legacy` is the code that is kept only for released
programs, and `fence` loads it.
"""
