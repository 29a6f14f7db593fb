"""Divides the training data among islands, so that every sample is used exactly once per pass.

This package implements `Session.batches`. Start at `ledger`, which assigns each island its data
share. `plan` cuts a share into batches, `order` shuffles the samples, and `batches` is the iterator
that ties them together. `journal` records which samples were used, and `auditor` checks
that. `mixture` draws from several data sets. The subpackage `shards` does the same for streams,
whose length is unknown, `sources` finds the shards of other libraries' streams, and `streams`
reads token files.
"""
