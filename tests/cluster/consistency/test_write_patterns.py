"""Under `release`, regular write patterns take few faults and messages."""

from __future__ import annotations

import numpy as np
import pytest

from dsm.testing import Cluster

ROWS = 600


def counts(node):
    numbers = node.statistics()
    return np.array([numbers.faults_write, numbers.messages_out, numbers.pages_in])


def write_columns(node, width, passes):
    """Return the write faults, messages and fetched pages of each pass."""
    matrix = node.array(f"matrix {width}", (ROWS, width), consistency="release")
    own = matrix[:, width * node.rank // node.size : width * (node.rank + 1) // node.size]
    seen = [counts(node)]
    for step in range(passes):
        own[:] = step + np.pi
        node.barrier()
        seen.append(counts(node))
    node.barrier()
    assert (matrix == passes - 1 + np.pi).all()
    return np.diff(seen, axis=0)


@pytest.mark.parametrize("width", [400, 2500])
def test_writers_of_columns_need_no_fault_or_message_for_each_row(four, width):
    faults, messages, _ = np.max(four.all(write_columns, width, 12), axis=0).T
    assert faults[1:].max() < ROWS / 3  # in the first pass, the nodes race for the untouched pages
    assert np.median(messages) < ROWS / 3  # only joining and leaving take a message for each row


def test_columns_that_fill_whole_pages_stop_moving(four):
    assert not np.array(four.all(write_columns, 2048, 12))[:, -1, 2].any()


def exchange_borders(node, sweeps):
    """Return the write faults of the second half of the sweeps."""
    grids = [node.array(name, 2048, consistency="release") for name in ("even", "odd")]
    faults = []
    for sweep in range(sweeps):
        if node.rank == 0:
            grids[sweep % 2][:] = sweep
        node.barrier()
        assert (grids[sweep % 2] == sweep).all()
        faults.append(node.statistics().faults_write)
    return faults[-1] - faults[sweeps // 2]


def test_a_home_writes_its_border_rows_without_faults(two):
    assert two.all(exchange_borders, 24)[0] == 0


def initialize_half(node, increment):
    """Return the homes of this worker's half of an array, once read-ahead's excess has expired."""
    half = node.array(f"halves {increment}", (2, 1 << 20), consistency="release")[node.rank]
    for step in range(8):
        for rank in range(2):
            if rank == node.rank:
                half[:] = half + 1 if increment else step + 1
            node.barrier()
    return set(node.home_of(half).tolist())


@pytest.mark.parametrize("increment", [False, True])
def test_the_first_node_to_initialize_its_part_keeps_no_other_part(two, increment):
    assert two.all(initialize_half, increment) == [{0}, {1}]


def write_to_another_home(node):
    """Let rank 1 write 128 pages repeatedly, while rank 0 reads the first; return the others' homes."""
    pages = node.array("moved in part", (128, 512), consistency="release", home=0)
    for step in range(1, 9):
        if node.rank == 1:
            pages[:] = step
        node.barrier()
        assert pages[0, 0] == step
        node.barrier()
    return set(node.home_of(pages[1:]).tolist())


def test_the_pages_that_a_home_does_not_use_follow_their_writer(two):
    assert two.all(write_to_another_home)[1] == {1}


def write_half(node, megabytes):
    """Return the write faults of filling one half of an array, and of a store far into the other half."""
    array = node.array("long stream", (2, megabytes << 17), consistency="release")
    node.barrier()
    before = node.statistics().faults_write
    if node.rank == 1:
        array[0] = 1.0
    faults = node.statistics().faults_write - before
    if node.rank == 1:
        array[1, megabytes << 16] = 1.0
    beyond = node.statistics().faults_write - before - faults
    node.barrier()
    assert (array[0] == 1.0).all()
    return faults, beyond


def test_the_windows_of_a_long_stream_keep_growing(two):
    faults, beyond = two.all(write_half, 64)[1]
    assert faults < 70  # windows of 1 MiB take 135
    assert beyond == 1


def test_the_windows_stay_small_if_the_array_exceeds_the_memory_limit():
    """Each window of 1 MiB takes one fault, and another if the worker overtakes it."""
    with Cluster(nodes=2, memory=[0, "112M"]) as cluster:
        faults, _ = cluster.all(write_half, 64)[1]
    assert 64 <= faults < 400
