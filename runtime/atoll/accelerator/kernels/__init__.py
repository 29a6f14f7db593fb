"""Triton kernels. They allocate nothing; the modules of `atoll.accelerator` launch them."""
