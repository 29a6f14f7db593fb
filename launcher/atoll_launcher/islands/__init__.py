"""`atoll run`, which starts and supervises the islands of this machine.

Start at `run.py`, which builds a `JobPlan`. `job.py` executes the plan by connecting the pure state
machine in `supervisor.py` to the processes in `children.py`. `nodes.py`, `node_links.py` and
`multi_node.py` add islands that span several machines.
"""
