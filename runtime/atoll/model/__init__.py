"""Inspects the user's model on behalf of `atoll.methods` and `atoll.replicas`.

`tensors` lists its parameters and buffers, `buffers` shares the buffers between islands, and
`changes` detects later modifications.
"""
