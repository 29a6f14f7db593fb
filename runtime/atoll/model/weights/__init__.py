"""Says where a model's weights live. Only this package knows the libraries that move them.

plain        `Weights`, the interface, as a plain model implements it
ddp          parameters that DistributedDataParallel leaves to each process
fsdp         shards, and the gathered parameters that hide them
zero         DeepSpeed's fp32 master weights; zero_optimizer presents the optimizer that steps them
finding      chooses among these
"""
