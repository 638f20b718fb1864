"""Page counters are exact far beyond one byte."""

from __future__ import annotations

import random

import pytest

from dsm.protocol.coherence.page_table import counts
from dsm.protocol.coherence.page_table.counts import PageCounts


def test_counts_are_exact_beyond_a_byte():
    rng = random.Random(1)
    pages = PageCounts(40)
    expected = [0] * 40
    for _ in range(5000):
        page = rng.randrange(40)
        count = rng.randint(1, 40 - page)
        pages.run(page, count)
        for each in range(page, page + count):
            expected[each] += 1
    assert max(expected) > 1000
    assert pages.read(0, 40).tolist() == expected
    assert pages.read(7, 5).tolist() == expected[7:12]


@pytest.mark.parametrize("times", [254, 255, 256, 257, 511, 512, 513])
def test_counts_are_exact_where_the_byte_overflows(times):
    alone, together = PageCounts(3), PageCounts(3)
    for _ in range(times):
        alone.one(1)
        together.run(0, 2)
    assert alone.read(0, 3).tolist() == [0, times, 0]
    assert together.read(0, 3).tolist() == [times, times, 0]


def test_counters_stop_at_255_when_the_dictionary_is_full(monkeypatch):
    monkeypatch.setattr(counts, "MAX_HOT", 1)
    pages = PageCounts(3)
    for _ in range(600):
        pages.run(1, 2)
        pages.one(0)
    assert pages.read(0, 3).tolist() == [255, 600, 255]
    pages.one(2)
    assert pages.read(2, 1).tolist() == [255]


def test_counts_are_capped_at_32_bits():
    pages = PageCounts(1)
    pages._high[0] = 1 << 40
    assert pages.read(0, 1).tolist() == [counts.MAX_COUNT]
