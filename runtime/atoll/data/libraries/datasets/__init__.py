"""Hugging Face's `datasets`. `streams` chooses between reading a stream `whole` and its `division`
by files. For that, `readers` and `operators` take its `trees` apart, `cuts` counts rows, and
`miniature` checks the result."""
