"""What collective operations cost, how they order memory, and how they refuse bad calls."""

import os
import threading
import tracemalloc
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from dsm.worker.collectives import channels, encoding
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


@pytest.mark.parametrize("options", [{}, {"replicas": 1}, {"tls": True}], ids=str)
def test_each_operation_orders_memory(options):
    if "tls" in options:
        pytest.importorskip("cryptography")
    with Cluster(nodes=2, workers=2, **options) as cluster:
        for call in "allreduce(1)", "allreduce(np.ones(LARGE))", "broadcast(1)", "allgather(bytes(LARGE))":
            cluster.all(write_between, f"node.{call}")
        for call in "alltoall([bytes(LARGE)] * 4)", "gather(1)", "scatter(range(4))", "split(0).allreduce(1)":
            cluster.all(write_between, f"node.{call}")
        cluster.all(write_between, "list(map(int, node.tasks(9)))")


MISMATCHES = [
    ("node.allreduce(1)", "node.broadcast(1)", "rank 0 called allreduce(op='sum'); ranks 1, 2"),
    ("node.allreduce(1, 'min')", "node.allreduce(1)", "rank 0 called allreduce(op='min')"),
    ("node.allreduce(1, min)", "node.allreduce(1, 'min')", "rank 0 called allreduce(function 'min')"),
    ("node.allreduce(np.ones(LARGE))", "node.allreduce([1])", "passed an array of shape (1,)"),
    ("node.allreduce({'a': [1, 2]})", "node.allreduce({'a': [1]})", "shape (2,) at ['a']"),
    ("node.allreduce({'a': 1})", "node.allreduce({'b': 1})", "rank 0 passed a dict with the keys ['a']"),
    ("node.allreduce([np.ones(2), 1])", "node.allreduce(np.ones(2))", "rank 0 passed a list of 2 items"),
    ("node.allreduce(threading.Lock())", "node.allreduce(1)", "Pass a value that can be pickled"),
    ("node.allreduce(np.ones(2), max)", "node.allreduce(np.ones(2), max)", "truth value of an array"),
    ("node.gather(1, 1)", "node.gather(1)", "rank 0 called gather(root=1)"),
    ("node.scatter([1])", "node.scatter()", "cannot call scatter() with 1 item"),
    ("node.scatter(iter(int, 1))", "node.scatter()", "a different number of items"),
    ("node.alltoall({0: 1})", "node.alltoall(range(node.size))", "Pass a list with one item for each"),
    ("node.alltoall([threading.Lock()] * node.size)", "node.alltoall(range(node.size))", "cannot pickle"),
    ("node.split([1])", "node.split(1)", "color is [1]"),
    ("node.split(1, np.nan)", "node.split(1)", "key is nan"),
    ("list(map(int, node.tasks(4, chunk=0)))", "list(map(int, node.tasks(4)))", "chunk is 0"),
    ("node.broadcast(1, 1)", "node.broadcast(1)", "rank 0 called broadcast(root=1)"),
    ("node.barrier()", "node.allgather(1)", "rank 0 called barrier()"),
    ("node.allgather(bytes(LARGE))", "node.barrier()", "rank 0 called allgather()"),
    ("list(map(int, node.tasks(3)))", "list(map(int, node.tasks(4)))", "rank 0 called tasks(3)"),
    ("list(map(int, node.tasks(-1)))", "list(map(int, node.tasks(4)))", "the number of tasks is -1"),
    ("node.allreduce(1, 'mean')", "node.allreduce(1)", "op is 'mean'"),
    ("node.allreduce(['a'])", "node.allreduce(1)", "cannot compute the sum of values of dtype"),
    ("node.allreduce(None)", "node.allreduce(1)", "cannot combine values of type NoneType and int"),
    ("node.allreduce(1, timeout=-1)", "node.allreduce(1)", "timeout is -1"),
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
    wait_until(lambda: node._collectives().process.is_in_call)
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


def test_bit_masks_can_be_wider_than_a_word(two):
    assert two.all(evaluate, "node.allreduce(1 << 63 + node.rank, np.bitwise_or)") == [3 << 63] * 2


def sizes_for(kind, sender, receiver):
    return {"small": 3, "large": LARGE + sender, "mixed": LARGE * (sender % 2) * receiver}[kind]


def route_arrays(node, kind):
    def block(sender, receiver):
        return np.full(sizes_for(kind, sender, receiver), 10 * sender + receiver)

    def check(found, pairs):
        assert all(np.array_equal(array, block(*pair)) for array, pair in zip(found, pairs, strict=True))
        assert all(array.flags.writeable for array in found)

    rank, ranks = node.rank, range(node.size)
    check(node.alltoall(block(rank, other) for other in ranks), [(other, rank) for other in ranks])
    for root in ranks:
        gathered = node.gather(block(rank, root), root)
        check(gathered or [], [(other, root) for other in ranks if rank == root])
        assert (gathered is None) == (rank != root)
        check([node.scatter([block(root, other) for other in ranks], root)], [(root, rank)])


@pytest.mark.parametrize("cluster", [(1, 1), (1, 3), (2, 2), (3, 1)], indirect=True, ids=str)
@pytest.mark.parametrize("kind", ["small", "large", "mixed"])
def test_each_object_reaches_only_its_receiver(cluster, kind):
    cluster.all(route_arrays, kind)


def count_sent_bytes(node, expression):
    node.alltoall([bytes(LARGE)] * node.size)
    sent, send = [], channels._send
    with mock.patch.object(channels, "_send", lambda *given: sent.append(send(*given)) or sent[-1]):
        evaluate(node, expression)
    return round(sum(sent) / (8 * LARGE), 2)


@pytest.mark.parametrize(
    ("expression", "arrays"),
    [
        ("node.alltoall(np.ones((4, LARGE)))", [3] * 4),
        ("node.gather(np.ones(LARGE), 2)", [1, 1, 0, 1]),
        ("node.scatter(np.ones((4, LARGE)), 2)", [0, 0, 3, 0]),
        ("node.allreduce({'a': (np.ones(LARGE) if node.rank else 0, 5)})", [2, 1, 2, 1]),
    ],
)
def test_large_arrays_take_no_detour(four, expression, arrays):
    assert four.all(count_sent_bytes, expression) == arrays


def test_small_arrays_travel_inside_their_pickle():
    assert len(encoding.pickled([np.ones(3) for _ in range(1000)] + [np.ones(LARGE)])) == 2
