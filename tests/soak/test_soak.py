"""A short soak shows no growth, and planted leaks are detected."""

import mmap
import os
import time
from itertools import accumulate, count

import pytest

from dsm.testing import ForkServer
from soak import growth
from soak.job import MODULES, Soak

_leaked = []


def test_a_short_soak_shows_no_growth(monkeypatch):
    monkeypatch.setitem(growth.TOLERANCES, "private KiB", 2048)  # the allocators are still warming up
    with ForkServer(MODULES), Soak() as soak:
        soak.clock = soak.processor_time  # other tests can delay every sample in so short a window
        soak.run(0, rounds=32)
        assert soak.report() == []


def leak(node, turn):
    if node.rank == 0:
        _leaked.append((b"x" * 200_000, mmap.mmap(-1, 1), mmap.mmap(-1, 1), os.dup(0)))
    else:
        node.array(f"leaked {turn}", 1 << 20, "u1")[:] = 1


def test_planted_leaks_are_detected():
    with Soak() as soak:
        # Load changes even processor times twofold.  On this clock, only the step gets slower.
        soak.clock = accumulate(seconds for turn in count() for seconds in (0, 1, turn)).__next__
        soak.run(0, [leak], rounds=32, visits=False)
        grown = set(soak.report())
    assert grown >= {"worker 0: private KiB", "worker 0: maps", "worker 0: descriptors", "time: leak"}
    assert grown >= {"manager 1: shared KiB", "manager 1: descriptors"}
    assert "worker 1: descriptors" not in grown


def compute(node, turn):
    end = time.thread_time() + 0.1
    while time.thread_time() < end:
        pass


def test_processor_time_includes_both_workers():
    with Soak() as soak:
        soak.clock = soak.processor_time
        soak.run(0, [compute], rounds=1, visits=False)
        [seconds], _ = soak._times["compute"]
    assert seconds > 0.15  # the kernel counts the last tick of a running process late


@pytest.mark.parametrize(
    ("value", "grows"),
    [
        pytest.param(lambda i: i, True, id="leak"),
        pytest.param(lambda i: i + i % 7 * 100, True, id="leak under garbage"),
        pytest.param(lambda i: min(i, 100), False, id="warm-up"),
        pytest.param(lambda i: 1000 * (i > 200), False, id="one step"),
        pytest.param(lambda i: i % 2 * i, False, id="spikes"),
    ],
)
def test_only_a_lasting_rise_counts(value, grows):
    assert growth.rises(growth.levels(list(map(value, range(400)))), 50) == grows


def test_a_change_of_load_is_not_a_slowdown():
    steady, rising = [1] * 100, list(range(1, 101))
    assert growth.slows_down(rising, steady)
    assert not growth.slows_down(rising, rising)
    assert not growth.slows_down(steady, rising[::-1])
