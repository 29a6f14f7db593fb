"""Fetching from holders with slow uplinks. uplinks.py measures the speedup."""

import pytest
from uplinks import fetch

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def test_three_holders_give_about_a_third_each():
    shares = fetch(holders=3, mib=6).percent
    assert len(shares) == 3
    assert min(shares) >= 20
    assert max(shares) <= 47


@pytest.mark.full
def test_the_state_is_compressed_on_a_slow_link():
    assert fetch(holders=1, mib=6, dtype="bfloat16", compress="never").received_bytes > 6 << 20
    mib = 18  # The first frames leave uncompressed, while the holder measures its line.
    assert fetch(holders=1, mib=mib, dtype="bfloat16").received_bytes < 0.8 * (mib << 20)
