"""Idle regions and untouched pages cause no work."""

import sys

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Raise, Wake
from simulator.updates.node import Node
from simulator.updates.program import Program, Step


def lines_of_a_step(regions):
    steps = [Step("release"), Step("load")]
    node = Node(0, Program({0: [steps], 1: [[]]}, regions=regions, members=(1,)), is_eager=True)
    node.engine.timeout_ticks = 10
    lines = 0

    def count(frame, *_):
        nonlocal lines
        lines += "coherence" in frame.f_code.co_filename
        return count

    tracer = sys.gettrace()
    sys.settrace(count)
    try:
        for _ in steps:
            node.apply(("step", 0))
        node.engine.age(0)
        node.engine.cancel(2, 0)
    finally:
        sys.settrace(tracer)
        node.close()
    return lines


def test_releases_faults_and_timeouts_do_not_visit_idle_regions():
    assert lines_of_a_step(100) == lines_of_a_step(1) > 0


def test_a_lone_node_claims_a_large_region_in_steps_that_grow_for_a_scan():
    engine = Engine(0)
    engine.add_region(RegionInfo(1, RegionOptions(8 << 30), 0, (0,)))
    assert engine.take() == []
    for page, claimed in (5000, 4096), (8192, 8 * 4096):
        engine.fault(1, page, True, 1, 0, 0, 0)
        *raised, wake = engine.take()
        assert all(isinstance(each, Raise) for each in raised) and wake == Wake(1, 0)
        assert sum(each.count for each in raised) == claimed
