"""Finds the shards of other libraries' streams, so that a job reads what the script reads alone.

Start at `iterables`, which reads any stream as one shard: every process reads all of it, and keeps
its share. That is always right, and slow. `atoll.data.libraries` makes a shard of each file
(`files`) where the types of all operators show that this keeps the samples. `steadiness` finds out
whether a stream gives the same samples twice, and `by_process` reads one that gives each process
other samples.
"""
