"""`release` regions in which pages linger at their homes and predictions bridge gaps."""

from dataclasses import replace

from simulator import report, run_seed
from simulator.release.cluster import RELEASE_PARTS, SmallPages


def test_no_read_misses_a_released_write():
    parts = replace(RELEASE_PARTS, shape=SmallPages)
    outcomes = [run_seed(seed, model="release", parts=parts) for seed in range(8)]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
