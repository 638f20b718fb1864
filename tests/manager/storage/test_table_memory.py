"""Searches of a large table visit only the parts that were accessed."""

import builtins
import resource

import numpy as np
import pytest

from dsm._native import table_memory
from dsm.protocol.coherence.page_table import sparse

PAGES = (1 << 24) + 5
WRITTEN = [0, 4095, 4096, 9_000_001, PAGES - 1]


@pytest.fixture(autouse=True)
def _like_a_manager(monkeypatch):
    monkeypatch.setattr(sparse, "_allocate", table_memory.allocate)
    monkeypatch.setattr(sparse, "_accessed", table_memory.accessed)


@pytest.mark.parametrize("dtype", [np.bool_, np.uint16, np.uint64])
def test_a_search_finds_all_entries_without_reading_the_rest(dtype):
    table = sparse.zeros(PAGES, dtype)
    assert sparse.parts(table) == [] and not len(sparse.nonzero(table))
    table[WRITTEN] = 1
    assert sparse.nonzero(table).tolist() == WRITTEN
    assert sum(len(table[part]) for part in sparse.parts(table)) <= 4 * resource.getpagesize()


def test_a_table_may_begin_inside_a_page():
    table = sparse.zeros(PAGES + 3, np.uint16)[3:]
    table[WRITTEN] = 1
    assert sparse.nonzero(table).tolist() == WRITTEN


@pytest.mark.parametrize("pagemap", ["/nonexistent", "/dev/null", "/dev/zero"])
def test_without_a_working_pagemap_the_whole_table_is_searched(pagemap, monkeypatch):
    monkeypatch.setattr(table_memory, "open", lambda *_, **__: builtins.open(pagemap, "rb"), raising=False)  # noqa: SIM115
    table = sparse.zeros(PAGES, np.bool_)
    table[WRITTEN] = 1
    assert sparse.nonzero(table).tolist() == WRITTEN
    assert max(len(table[part]) for part in sparse.parts(table)) == sparse.PART_PAGES
