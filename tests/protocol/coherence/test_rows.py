"""Rows of the page table for users: they agree with the engine's tables, and malformed ones are rejected."""

from __future__ import annotations

import numpy as np
import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, ROW, UNKNOWN, parse
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST

PAGES = 3000


def _region(node=0, members=(0, 1, 2), home="first-touch", page_size=4096):
    engine = Engine(node)
    info = RegionInfo(1, RegionOptions(PAGES * page_size, page_size=page_size, home=home), 1 << 46, members)
    engine.add_region(info)
    return engine.regions[1], info


@pytest.mark.parametrize("home", ["first-touch", "block", "cyclic", 2])
@pytest.mark.parametrize("page_size", [4096, 1 << 21])
@pytest.mark.parametrize("members", [(0,), (0, 1, 2), (1, 5, 63)])
def test_directories_of_a_range_are_those_of_its_pages(home, page_size, members):
    placement = Placement(_region(members[0], members, home, page_size)[1])
    for page, count in ((0, PAGES), (255, 3), (1000, 1), (777, 1111)):
        expected = [placement.directory(each) for each in range(page, page + count)]
        assert placement.directories(np.arange(page, page + count)).tolist() == expected


def test_rows_agree_with_the_page_table():
    region, _ = _region(home="cyclic")
    table = region.table
    rng = np.random.default_rng(5)
    table.states[:] = rng.integers(0, len(State), PAGES)
    table.owners[:] = rng.integers(0, 4, PAGES)
    table.owners[::7] = LOST + 2
    table.copysets.words[:] = rng.integers(0, 1 << 63, PAGES, np.uint64)
    for counts, pages in zip(region.counters, (np.s_[::3], np.s_[10:110], np.s_[50:1050]), strict=True):
        np.asarray(counts.low_bytes)[pages] = 1
    rows = region.rows(20, 2900)
    for index, row in enumerate(rows):
        page = 20 + index
        state = State(table.state[page])
        home = region.placement.directory(page)
        owner = table.owner[page]
        assert row["state"] == state
        assert row["level"] == {"EXCLUSIVE": 2, "SHARED": 1, "UPGRADING": 1, "DOWNGRADING": 1}.get(
            state.name, 0
        )
        assert row["dirty"] == (state.name in ("EXCLUSIVE", "DOWNGRADING"))
        assert row["home"] == home
        assert row["owner"] == (UNKNOWN if home else LOST_OWNER if owner >= LOST else owner - 1)
        assert row["copyset"] == (UNKNOWN if home else table.copysets.of(page).bit_count())
        assert row["faults_read"] == (page % 3 == 0)
        assert row["faults_write"] == (10 <= page < 110)
        assert row["version"] == (50 <= page < 1050)
        assert row["expiry"] == UNKNOWN
    assert len(parse(rows.tobytes(), 2900)) == 2900


def test_an_expired_copy_counts_as_absent():
    engine = Engine(0)
    options = RegionOptions(PAGES * 4096, consistency="bounded", max_staleness_ns=10**9)
    engine.add_region(RegionInfo(1, options, 1 << 46, (0, 1)))
    table = engine.regions[1].table
    table.states[:] = [State.SHARED, State.UPGRADING, State.EXCLUSIVE, State.INVALID, State.SHARED] * (
        PAGES // 5
    )
    table.expiries[:] = [500, 501, 0, 200, 600] * (PAGES // 5)
    rows = engine.rows(1, 5, 5, now=400)
    assert rows["expiry"].tolist() == [100, 101, UNKNOWN, UNKNOWN, 200]
    assert rows["level"].tolist() == [1, 1, 2, 0, 1]
    rows = engine.rows(1, 5, 5, now=501)
    assert rows["expiry"].tolist() == [UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN, 99]
    assert rows["level"].tolist() == [0, 0, 2, 0, 1]
    assert rows["state"].tolist() == [
        State.INVALID,
        State.WRITING,
        State.EXCLUSIVE,
        State.INVALID,
        State.SHARED,
    ]
    assert table.states[5] == State.SHARED, "reading rows does not change the state"


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("home", 1024), ("home", -2), ("owner", 1024), ("owner", -3), ("copyset", 1025), ("copyset", -2),
        ("state", max(State) + 1), ("level", 3), ("dirty", 2), ("expiry", -2), ("expiry", (1 << 62) + 1),
    ],
)  # fmt: skip
def test_rows_with_impossible_values_are_rejected(column, value):
    rows = _region()[0].rows(0, 5)
    assert parse(rows.tobytes(), 5) is not None
    rows[column][3] = value
    assert parse(rows.tobytes(), 5) is None


@pytest.mark.parametrize("length", [0, 1, 5 * ROW.itemsize - 1, 5 * ROW.itemsize + 1, 6 * ROW.itemsize])
def test_rows_of_a_wrong_length_are_rejected(length):
    assert parse(bytes(length), 5) is None
    assert parse(b"", 0) is not None
