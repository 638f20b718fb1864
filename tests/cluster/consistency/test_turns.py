"""Nodes that keep taking the same pages from each other take turns, and other programs do not."""

from __future__ import annotations

import time

import numpy as np
import pytest

from dsm.testing import Cluster

ROWS = 4096


def update_until_a_turn(node, tables):
    """Add to this rank's column in random rows.  Return whether no update was lost, and the turns."""
    arrays = [node.array(f"table {number}", (ROWS, 128), "i8") for number in range(tables)]
    done = node.array("done", 1, "i8")
    expected, random = np.zeros(ROWS, "i8"), np.random.default_rng(node.rank)
    node.barrier()
    deadline = time.monotonic() + 30
    while not done[0] and time.monotonic() < deadline:
        rows = random.choice(ROWS, 256, replace=False)
        expected[rows] += 1
        for array in arrays:
            array[rows, node.rank] += 1
        if node.statistics().turns >= 2:
            done[0] = 1
    node.barrier()
    return all((array[:, node.rank] == expected).all() for array in arrays), node.statistics().turns


@pytest.mark.parametrize(("nodes", "tables"), [(2, 1), (2, 2), (3, 1)])
def test_scattered_writers_take_turns_and_lose_no_update(nodes, tables):
    with Cluster(nodes=nodes) as cluster:
        are_exact, turns = zip(*cluster.all(update_until_a_turn, tables, timeout=90), strict=True)
    assert all(are_exact) and max(turns) >= 2


def update_cyclic_rows(node):
    """Return whether no update was lost, and the faults in each group of five steps."""
    matrix, faults = node.array("cyclic", (600, 900), "i8"), []
    for _ in range(12):
        faults.append(node.statistics().faults)
        for _ in range(5):
            matrix[node.rank :: node.size] += node.rank + 1
            node.barrier()
    expected = 60 * (np.arange(600) % node.size + 1)
    return (matrix == expected[:, None]).all(), np.diff(faults)


@pytest.mark.parametrize("nodes", [2, 3, 4])
def test_round_robin_rows_are_relayed(nodes):
    with Cluster(nodes=nodes) as cluster:
        are_exact, faults = zip(*cluster.all(update_cyclic_rows, timeout=90), strict=True)
    assert all(are_exact)
    # At least 2400 without relaying.  `statistics` disturbs one step of each group.
    assert min(sum(faults)) < 1000


def smooth_columns(node, width):
    """Return this rank's columns of a stencil's result, and the faults in each group of six steps."""
    old, new = (node.array(name, (400, width), "i8") for name in ("old", "new"))
    columns = 1 + np.array_split(np.arange(width - 2), node.size)[node.rank]
    low, high, faults = columns[0], columns[-1] + 1, []
    for _ in range(6):
        faults.append(node.statistics().faults)
        for _ in range(6):
            new[:, low:high] = (old[:, low - 1 : high - 1] + old[:, low + 1 : high + 1] + columns) % 1000
            node.barrier()
            old, new = new, old
    return old[::100, low:high].copy(), np.diff(faults)


@pytest.mark.parametrize(("nodes", "width"), [(2, 3000), (2, 4000), (3, 3000), (2, 12000), (3, 8000)])
def test_a_stencil_that_is_divided_by_columns_is_relayed(nodes, width):
    with Cluster(nodes=nodes) as cluster:
        parts, faults = zip(*cluster.all(smooth_columns, width, timeout=90), strict=True)
    row = np.zeros(width, "i8")
    for _ in range(36):
        row[1:-1] = (row[:-2] + row[2:] + np.arange(1, width - 1)) % 1000
    assert (np.hstack(parts) == row[1:-1]).all()
    # At least 5000 without relaying.  On a busy machine, some remain, because deferrals expire.
    assert min(sum(faults)) < 1000


def pass_a_flag(node, rounds):
    flag = node.array("flag", 1, "i8")
    node.barrier()
    for step in range(node.rank, rounds, node.size):
        while flag[0] != step:
            time.sleep(0)
        flag[0] = step + 1
    return node.statistics().turns


def test_nodes_that_pass_a_flag_take_no_turns():
    with Cluster(nodes=2) as cluster:
        assert cluster.all(pass_a_flag, 400, timeout=90) == [0, 0]
