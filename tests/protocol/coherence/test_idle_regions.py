"""Idle regions and untouched pages cause no work."""

import sys

import numpy as np
import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Raise, Wake
from dsm.protocol.coherence.release.intervals import Interval


def lines_of_a_step(regions, replicas):
    engine = Engine(0, timeout_ticks=10)
    options = RegionOptions(4096, consistency="release", home=1, replicas=replicas)
    for number in range(1, regions + 1):
        engine.add_region(RegionInfo(number, options, 0, (0, 1)))
    engine.fence.release(1, 0)
    engine.fence.log.learn([Interval(1, 1, {1: np.array([[0, 1]])})])
    lines = 0

    def count(frame, *_):
        nonlocal lines
        lines += "coherence" in frame.f_code.co_filename
        return count

    tracer = sys.gettrace()
    sys.settrace(count)
    try:
        engine.fence.release(2, 0)
        engine.fence.acquire(3, (0, 1), 0)
        engine.fault(1, 0, False, 1, 0, 0, 0)
        engine.age(0)
        engine.cancel(2, 0)
    finally:
        sys.settrace(tracer)
    return lines


@pytest.mark.parametrize("replicas", [0, 1])
def test_releases_acquires_faults_and_timeouts_do_not_visit_idle_regions(replicas):
    assert lines_of_a_step(100, replicas) == lines_of_a_step(1, replicas) > 0


def test_a_lone_node_claims_a_large_region_in_steps_that_grow_for_a_scan():
    engine = Engine(0)
    engine.add_region(RegionInfo(1, RegionOptions(8 << 30), 0, (0,)))
    assert engine.take() == []
    for page, claimed in (5000, 4096), (8192, 8 * 4096):
        engine.fault(1, page, True, 1, 0, 0, 0)
        *raised, wake = engine.take()
        assert all(isinstance(each, Raise) for each in raised) and wake == Wake(1, 0)
        assert sum(each.count for each in raised) == claimed
