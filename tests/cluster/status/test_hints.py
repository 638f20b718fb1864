"""A job that spends its time on false sharing or thrashing prints one hint, and other jobs print none."""

from __future__ import annotations

import inspect
import os
import time

import numpy as np
import pytest

from dsm.testing import Cluster


def _write_one_page(node, table, step):
    table[0, node.rank] = step


def _write_random_rows(node, table, step):
    table[np.random.default_rng([step, node.rank]).integers(len(table), size=300), node.rank] += 1


def _hand_over_pages(node, table, step):
    if step % node.size == node.rank:
        for row in np.random.default_rng(step).integers(len(table), size=200):
            table[row] = step
    node.barrier()


def _run(node, work, log, seconds):
    """Work until a hint is in the log, or for `seconds`."""
    table, done = node.array("table", (2000, 512), consistency="sequential"), node.array("done", 1, "i8")
    deadline, step = time.monotonic() + seconds, 0
    while not done[0] or step < done[0]:
        work(node, table, step)
        step += 1
        if node.rank == 0 and not done[0] and ("hint" in log.read_text() or time.monotonic() > deadline):
            done[0] = step + 2  # the others may have begun their next step


@pytest.fixture
def hints_of(tmp_path, monkeypatch):
    log = tmp_path / "log"
    monkeypatch.setenv("DSM_LOG", f"warning:{log}")
    monkeypatch.delenv("DSM_HINTS")

    def hints_of(work, seconds):
        with Cluster(nodes=3) as cluster:
            cluster.all(_run, work, log, seconds, timeout=120)
        return [line for line in log.read_text().splitlines() if "hint" in line]

    return hints_of


@pytest.mark.parametrize("work", [_write_one_page, _write_random_rows])
def test_the_hint_names_the_array_the_line_and_the_remedy(hints_of, work):
    if work is _write_one_page and len(os.sched_getaffinity(0)) < 2:
        pytest.skip("on one processor, these workers rarely fault, so no hint is due")
    [hint] = hints_of(work, 60)
    assert f"array 'table' (file {__file__!r}, line {inspect.getsourcelines(work)[1] + 1})" in hint
    assert 'consistency="release"' in hint and "DSM_HINTS=off" in hint


def test_pages_that_move_with_synchronization_cause_no_hint(hints_of):
    assert hints_of(_hand_over_pages, 5) == []


def test_the_variable_turns_hints_off(hints_of, monkeypatch):
    monkeypatch.setenv("DSM_HINTS", "off")
    assert hints_of(_write_random_rows, 5) == []
