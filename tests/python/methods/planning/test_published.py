"""The model reproduces the table of Streaming DiLoCo to within one point of its grid."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import pytest
from published_table import FITTED_BITS, JOBS, PUBLISHED, TARGETS, choice_of

from atoll.methods.planning.network import uniform
from atoll.methods.planning.predict import GRID_GBIT, needed_gbit


def point(gbit: float) -> int:
    """Returns the index of the grid point nearest to `gbit`."""
    return int(np.abs(np.log(GRID_GBIT / gbit)).argmin())


def differences(
    bits: float, rows: Collection[tuple[str, str]] = tuple(PUBLISHED)
) -> dict[tuple[str, str, float], int]:
    """Returns predicted minus published for each cell, in grid points."""
    errors = {}
    for size, row in rows:
        published = PUBLISHED[size, row]
        job, step_s = JOBS[size]
        network = uniform(2, 1.0, 0.0, step_s)
        for target, gbit in zip(TARGETS, published, strict=True):
            predicted = needed_gbit(job, choice_of(row, bits), network, target)
            errors[size, row, target] = point(predicted) - point(gbit)
    return errors


def test_published_rates_are_points_of_the_grid():
    for published in PUBLISHED.values():
        for gbit in published:
            assert abs(float(GRID_GBIT[point(gbit)]) - gbit) < 0.1


@pytest.mark.integration
def test_every_cell_of_the_published_table_is_within_one_grid_point():
    errors = differences(FITTED_BITS)
    assert len(errors) == 50
    wrong = {cell: off for cell, off in errors.items() if abs(off) > 1}
    assert not wrong
    # The figure stated in bench/results/README.md.
    assert sum(off == 0 for off in errors.values()) == 46


@pytest.mark.parametrize("bits", [11.0, 18.0])
def test_other_bit_widths_do_not_fit_the_table(bits):
    errors = differences(bits, rows=[("10B", "streaming"), ("10B", "streaming, overlapped")])
    assert max(abs(off) for off in errors.values()) > 1
