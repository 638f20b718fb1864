"""What collective operations cost, how they order memory, and how they refuse bad calls."""

import os
import threading
import tracemalloc
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from dsm.worker.collectives.tasks import chunks
from dsm.worker.files import progress
from helpers.waiting import wait_until

LARGE = 100_000


def evaluate(node, *by_rank):
    """Evaluate this rank's expression, or the last one; return the result or the error."""
    try:
        return eval(by_rank[min(node.rank, len(by_rank) - 1)], globals() | {"node": node})
    except Exception as error:
        return error


def count_costs(node):
    for _ in range(5):
        node.allreduce(0)
    before = node.statistics()
    for step in range(50):
        assert node.allreduce(step) == node.size * step
        assert node.broadcast(np.full(1000, node.rank), step % node.size)[-1] == step % node.size
    after = node.statistics()
    return after.messages_out - before.messages_out, after.python_events - before.python_events


def test_a_small_value_costs_one_message_from_each_node_and_no_python(four):
    # Concurrent tests of the command line ask every cluster on this machine for its status.
    assert all(99 <= messages < 110 and events < 20 for messages, events in four.all(count_costs))


def peak_memory(node, method):
    array = np.ones(1 << 20, "m8[s]")
    tracemalloc.start()
    try:
        getattr(node, method)(array)
        return tracemalloc.get_traced_memory()[1] / array.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("method", "arrays"), [("broadcast", [0, 1]), ("allgather", [1, 1]), ("allreduce", [1, 1])]
)
def test_large_arrays_need_memory_only_for_the_result(two, method, arrays):
    assert list(map(round, two.all(peak_memory, method))) == arrays


def write_through_references(node):
    own = node.array(None, 3)
    for each in node.allgather({"view": own[1:]}):
        each["view"][node.rank] = node.rank + 1
    node.broadcast(own)[0] = 7
    node.barrier()
    return own.tolist()


def test_shared_arrays_travel_as_references(two):
    assert two.all(write_through_references) == [[7, 1, 2], [0, 1, 2]]


def write_between(node, expression):
    a = node.array(expression, (2, node.size), consistency="release")
    for step in range(1, 8):
        a[step % 2, node.rank] = step
        assert not isinstance(evaluate(node, expression), Exception)
        assert a[step % 2].tolist() == [step] * node.size


@pytest.mark.usefixtures("home_based")
@pytest.mark.parametrize("options", [{}, {"replicas": 1}, {"tls": True}], ids=str)
def test_each_operation_orders_memory(options):
    if "tls" in options:
        pytest.importorskip("cryptography")
    with Cluster(nodes=2, workers=2, **options) as cluster:
        for call in "allreduce(1)", "allreduce(np.ones(LARGE))", "broadcast(1)", "allgather(bytes(LARGE))":
            cluster.all(write_between, f"node.{call}")
        cluster.all(write_between, "list(node.tasks(9))")


MISMATCHES = [
    ("node.allreduce(1)", "node.broadcast(1)", "rank 0 called allreduce(a number, 'sum'); ranks 1, 2"),
    ("node.allreduce(1, 'min')", "node.allreduce(1)", "rank 0 called allreduce(a number, 'min')"),
    ("node.allreduce(np.ones(LARGE))", "node.allreduce([1])", "allreduce(an array of shape (1,), 'sum')"),
    ("node.broadcast(1, 1)", "node.broadcast(1)", "rank 0 called broadcast(root=1)"),
    ("node.barrier()", "node.allgather(1)", "rank 0 called barrier()"),
    ("node.allgather(bytes(LARGE))", "node.barrier()", "rank 0 called allgather()"),
    ("list(node.tasks(3))", "list(node.tasks(4))", "rank 0 called tasks(3)"),
    ("list(node.tasks(-1))", "list(node.tasks(4))", "the number of tasks is -1"),
    ("node.allreduce(1, 'mean')", "node.allreduce(1)", "op is 'mean'"),
    ("node.allreduce('a')", "node.allreduce(1)", "cannot compute the sum of values of dtype"),
    ("node.allreduce(np.ma.masked)", "node.allreduce(1)", "it has masked values"),
    ("node.allreduce(1, timeout=-1)", "node.allreduce(1)", "timeout is -1"),
    ("node.allreduce(type('Series', (), {'reindex': 0})())", "node.allreduce(1)", "its labels or units"),
    ("node.broadcast(1, 9)", "node.broadcast(1)", "root is 9"),
    ("node.broadcast(threading.Lock())", "node.broadcast()", "cannot pickle"),
]


@pytest.mark.parametrize("cluster", [(1, 3), (2, 2)], indirect=True, ids=str)
@pytest.mark.parametrize(("first", "others", "message"), MISMATCHES)
def test_all_ranks_learn_of_a_bad_call_and_the_next_one_works(cluster, first, others, message):
    errors = cluster.all(evaluate, first, others)
    assert all(message in str(error) for error in errors), errors
    assert all(isinstance(error, dsm.UsageError) for error in errors[1:])
    assert set(cluster.all(evaluate, "node.allreduce(np.ones(LARGE))[-1]")) == {len(errors)}


def call_from_two_threads(node):
    go = node.event("the second thread was refused")
    if node.rank:
        go.wait()
        return node.allreduce(1)
    thread = threading.Thread(target=node.allreduce, args=[1])
    thread.start()
    wait_until(lambda: node._collectives()._in_use)
    with pytest.raises(dsm.UsageError, match="already in one"):
        node.allreduce(100)
    go.set()
    return thread.join()


def test_a_second_thread_is_refused_without_disturbing_the_first(two):
    assert two.all(call_from_two_threads)[1] == 2


def reduce_around_a_fork(node):
    node.allreduce(np.ones(LARGE))
    if not (child := os.fork()):
        error = evaluate(node, "node.allreduce(1, timeout=5)")
        node.close()
        os._exit("belongs to another process" not in str(error))
    assert os.waitpid(child, 0)[1] == 0
    return node.allreduce(np.ones(LARGE))[0]


def test_a_forked_child_is_refused_and_leaves_the_channels_intact(two):
    assert two.all(reduce_around_a_fork) == [2, 2]


def border_offset(node, shape, index):
    view = node.array(None, shape)[index]
    return (
        view[node.part(view, rank=int(view.strides[0] > 0))][:: np.sign(view.strides[0])].ctypes.data % 4096
    )


@pytest.mark.parametrize(
    ("shape", "index", "offset"),
    [
        (100_001, (), 0),
        ((60_001, 3), np.s_[7:], 0),
        ((9001, 48), np.s_[:, 1:], 8),
        (100_001, np.s_[::-1], 0),
        (1000, (), 4000),
    ],
)
def test_a_border_moves_to_a_page_border_if_that_is_near(two, shape, index, offset):
    assert two.workers[0].call(border_offset, shape, index) == offset


@pytest.mark.parametrize(
    "arguments", ["-1", "2.5", "'a'", "None", "(9, 9)", "5, 1", "5, rank=2", "np.ones(3), -2"]
)
def test_part_refuses_bad_arguments(two, arguments):
    assert isinstance(two.workers[0].call(evaluate, f"node.part({arguments})"), dsm.UsageError)


def test_chunks_shrink_to_single_tasks():
    sizes = list(map(len, chunks(10**6, 4)))
    assert sizes == sorted(sizes, reverse=True) and sizes[-4:] == [1] * 4 and len(sizes) < 200


def run_with_a_slow_first_task(node):
    """The first task lasts until the bar shows that all other chunks are done."""
    lines, shown = [], node.event("the bar has appeared")

    def draw(line):
        lines.append(line)
        if line.endswith("70 of 80"):
            shown.set()

    with (
        mock.patch.dict(os.environ, DSM_PROGRESS="on"),
        mock.patch.multiple(progress, _draw=draw, _DELAY_S=0),
    ):
        return len([task for task in node.tasks(80) if task or shown.wait(20)]), lines


def test_a_slow_rank_gets_fewer_tasks_and_one_bar_counts_those_of_all_ranks(two):
    counts, (lines, others) = zip(*two.all(run_with_a_slow_first_task), strict=True)
    assert sorted(counts) == [10, 70]
    assert any(line.endswith("70 of 80") for line in lines) and not others


def leave_the_loop(node):
    for task in node.tasks(50):
        if task == 0:
            break
    node.barrier()


def test_leaving_the_loop_is_reported_and_does_not_affect_the_next_loop(two):
    assert all("the end of its loop" in str(error) for error in two.all(evaluate, "leave_the_loop(node)"))
    assert sum(two.all(evaluate, "sum(node.tasks(50))")) == sum(range(50))


def test_bit_masks_can_be_wider_than_a_word(two):
    assert two.all(evaluate, "node.allreduce(1 << 63 + node.rank, np.bitwise_or)") == [3 << 63] * 2
