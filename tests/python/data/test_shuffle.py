"""A job repeats the order of a loader's sampler."""

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

from atoll.data.shuffle import draw_seed, shuffle_of

ROWS = range(23)


def seeded():
    return torch.Generator().manual_seed(5)


LOADERS = {
    "by epoch": lambda: DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0, seed=3)),
    "the sampler's": lambda: DataLoader(ROWS, 4, sampler=RandomSampler(ROWS, generator=seeded())),
    "the loader's": lambda: DataLoader(ROWS, 4, shuffle=True, generator=seeded()),
    "the global": lambda: DataLoader(ROWS, 4, shuffle=True),
}


@pytest.mark.parametrize("name", LOADERS)
def test_each_pass_has_the_samplers_order(name):
    loader = LOADERS[name]()
    shuffle = shuffle_of(loader.sampler, loader.generator, len(ROWS))
    for epoch in range(3):
        getattr(loader.sampler, "set_epoch", int)(epoch)
        with torch.random.fork_rng():
            if shuffle.seed is None:
                draw_seed()  # the loader's own
                shuffle.drawn.draw(epoch)
        order = shuffle.order(shuffle.kind, np.arange(23), seed=shuffle.seed or 0, epoch=epoch)
        assert order.tolist() == torch.cat([*loader]).tolist()


def test_the_order_is_that_of_stored_jobs():
    """A release of torch that permutes otherwise would repeat samples in a resumed pass."""
    shuffle = shuffle_of(DistributedSampler(range(8), 1, 0), None, 8)
    assert shuffle.order(shuffle.kind, np.arange(8), seed=7, epoch=1).tolist() == [
        3,
        6,
        5,
        7,
        2,
        1,
        4,
        0,
    ]
