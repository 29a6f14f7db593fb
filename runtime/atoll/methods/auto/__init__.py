"""`atoll.Auto`: `recipe` has its rules, `policy` feeds them, and `method` assembles the parts."""
