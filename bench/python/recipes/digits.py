"""Stands in for MNIST: digits of seven strokes, with random slant, size, thickness and blots."""

import torch
from torch.nn import functional
from torch.utils.data import TensorDataset

_LIT = ("abcdef", "bc", "abdeg", "abcdg", "bcfg", "acdfg", "acdefg", "abc", "abcdefg", "abcdfg")
_STROKES = {  # top, bottom, left, right
    "a": (5, 8, 8, 20),
    "b": (5, 15, 17, 20),
    "c": (13, 23, 17, 20),
    "d": (20, 23, 8, 20),
    "e": (13, 23, 8, 11),
    "f": (5, 15, 8, 11),
    "g": (13, 16, 8, 20),
}


def digits(count, seed):
    """Returns images [1, 28, 28] in [0, 1] with their labels."""
    generator, shapes = torch.Generator().manual_seed(seed), torch.zeros(10, 1, 28, 28)
    for shape, lit in zip(shapes, _LIT, strict=True):
        for top, bottom, left, right in map(_STROKES.get, lit):
            shape[0, top:bottom, left:right] = 1
    labels = torch.randint(10, (count,), generator=generator)
    moves = torch.eye(2, 3) + 0.15 * torch.randn(count, 2, 3, generator=generator)
    grid = functional.affine_grid(moves, (count, 1, 28, 28), align_corners=False)
    images = functional.grid_sample(shapes[labels], grid, align_corners=False)
    blots = functional.interpolate(
        torch.randn(count, 1, 7, 7, generator=generator), 28, mode="bilinear"
    )
    return TensorDataset((images + 0.5 * blots - 0.1).clamp(0, 1), labels)
