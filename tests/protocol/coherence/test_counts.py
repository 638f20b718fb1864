"""Page counters are exact far beyond one byte."""

from __future__ import annotations

import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table import counts
from dsm.protocol.coherence.page_table.counts import PageCounts


def read_faults(pages):
    """Fault on some pages of a lone node, and return the counts of the first three."""
    engine = Engine(0)
    engine.add_region(RegionInfo(1, RegionOptions(3 * 4096), ADDRESS_LOW, (0,)))
    for page in pages:
        engine.fault(1, page, False, 1, 0, 0, 0)
    return engine.regions[1].table.faults_read.read(0, 3).tolist()


@pytest.mark.parametrize("times", [254, 255, 256, 257, 511, 512, 513, 2000])
def test_counts_are_exact_where_the_byte_overflows(times):
    assert read_faults([0, 1, 1] * times) == [times, 2 * times, 0]


def test_counters_stop_at_255_when_the_dictionary_is_full(monkeypatch):
    monkeypatch.setattr(counts, "MAX_HOT", 1)
    assert read_faults([1, 2, 0] * 600) == [255, 600, 255]


def test_counts_are_capped_at_32_bits():
    pages = PageCounts(1)
    pages._high[0] = 1 << 40
    assert pages.read(0, 1).tolist() == [counts.MAX_COUNT]
