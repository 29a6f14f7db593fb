"""Says where a model's weights live. DeepSpeed's are in `atoll.model.libraries.deepspeed`.

plain        `Weights`, the interface, as a plain model implements it
ddp          parameters that DistributedDataParallel leaves to each process
fsdp         shards, and the gathered parameters that hide them
finding      chooses among these
"""
