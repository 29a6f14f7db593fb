"""Runs other libraries' trainers as islands. See docs/train/trainers.md for usage.

loop/        the job loop, which all of them read; start at its `job_loop`
loaders      describes a trainer's loader to that loop
state/       keeps what a trainer and its callbacks hold with the job
huggingface/, trl/, lightning/, accelerate, torchtitan
             the adapters, which apply the loop's records to their library, and need it
tools/       what the launcher does to the tools around a trainer
"""
