"""DeepSpeed. `zero` has its fp32 master weights, `zero_optimizer` their optimizer, and `engines`
finds them."""
