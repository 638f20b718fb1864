"""Objects whose arrays are in shared memory, and waiting for names."""

import os
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.etcd import needs_etcd
from helpers.waiting import wait_until


class Tagged(np.ndarray):
    pass


class SelfPickling(np.ndarray):
    def __reduce__(self):
        return super().__reduce__()


class Copying(SimpleNamespace):
    def __setstate__(self, state):
        self.values = state["values"].copy()


class Calling:
    """Calls a function when it is unpickled."""

    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


def only_the_items_of_arrays_are_shared(node):
    source = {"a": np.zeros(2), "text": np.array([None, None]), "list": [0, 0], "by": "x" * 9000 * node.rank}
    source["self"] = source
    shared = node.share("parts", source)
    for key in ("a", "text", "list"):
        shared[key][node.rank] = 1
    with pytest.raises(dsm.UsageError, match="not in shared memory"):
        node.barrier()
    node.barrier()
    assert [shared[key][1 - node.rank] for key in ("a", "text", "list")] == [1, None, 0]
    assert shared["self"] is shared and not source["a"].any()
    assert node.open("parts")["list"] == [0, 0]


def masks_are_shared_even_if_nothing_was_masked(node):
    source = [np.ma.masked_equal([1.0, 2.0, -9.0], -9.0), np.ma.array([1, 2, 3]), np.ma.masked]
    if node.rank:
        repr(source)  # creates a fill value
    some, none, constant = node.share("masked", source)
    if node.rank:
        some[2] = 5
        some += 1
        none[0] = np.ma.masked
    node.barrier()
    assert (some.tolist(), some.fill_value, none.tolist()) == ([2, 3, 6], -9, [None, 2, 3])
    assert constant is np.ma.masked


def subclasses_keep_their_attributes(node):
    source = np.zeros(2).view(Tagged)
    source.unit = "kg"
    tagged, records = node.share("subclasses", (source, np.zeros(2, "i4,f8").view(np.recarray)))
    tagged[node.rank] = records.f1[node.rank] = 7
    node.barrier()
    assert (type(tagged), tagged.unit, tagged.tolist(), records.f1.tolist()) == (Tagged, "kg", [7, 7], [7, 7])


def views_take_no_more_room_than_they_need(node):
    source = [np.ones((1000, 100))[:, 0], np.broadcast_to(np.arange(3), (10**9, 3))]
    column, repeated = node.share("views", source)
    assert node.region("views").size < 3 * OS_PAGE_BYTES
    assert column.sum() == 1000 and repeated[-1].tolist() == [0, 1, 2] and not repeated.flags.writeable


def shared_arrays_are_copied_but_references_are_kept(node):
    original = node.array("original", 2)
    copy, reference = node.share("holder", (original, dsm.ref(original)))
    assert not np.shares_memory(copy, original) and np.shares_memory(reference.array(), original)


def a_plain_array_becomes_a_named_array(node):
    assert np.shares_memory(node.share("plain", np.ones(3)), node.array("plain", 3))


def only_the_writer_can_store(node):
    if node.rank == 0:
        node.share("guarded", [np.zeros(2), np.ma.zeros(2)], writer=1)
    plain, masked = node.open("guarded", timeout=None)
    if node.rank == 1:
        plain[0] = masked[0] = 1
    else:
        with pytest.raises(dsm.NotPermittedError, match="guarded"):
            plain[1] = 1
        with pytest.raises(ValueError, match="read-only"):
            masked[1] = 1
    node.barrier()
    assert plain.tolist() == masked.tolist() == [1, 0]


def classes_that_copy_their_arrays_cause_a_warning(node):
    source = Copying(values=np.ones(1000)), np.ones(500).view(SelfPickling), np.ones(9)
    with pytest.warns(RuntimeWarning, match="12000 bytes .* are not shared") as caught:
        first, second, _ = node.share(f"copying {node.rank}", source)
    assert (first.values.sum(), second.sum(), caught[0].filename) == (1000, 500, __file__)


def a_failed_or_destroyed_object_leaves_its_name_free(node):
    name = f"failed {node.rank}"
    with pytest.raises(dsm.UsageError, match="cannot be pickled"):
        node.share(name, [threading.Lock()])
    with pytest.raises(dsm.UsageError, match="unpickling raised ValueError"):
        node.share(name, Calling(int, "x"))
    assert node.share(name, None) is None
    node.destroy(name)
    assert node.share(name, "text") == "text"


def mistakes_are_explained(node):
    node.share("taken", [np.zeros(3)])
    node.array("an array", 3)
    for message, call in [
        ("other shapes or dtypes", lambda: node.share("taken", [np.zeros(4)])),
        ("other shapes or dtypes", lambda: node.share("taken", [np.zeros(3, "i8")])),
        (
            f"page_size {OS_PAGE_BYTES}, not 131072",
            lambda: node.share("taken", [np.zeros(3)], page_size="128K"),
        ),
        ("a shared list. Use node.open", lambda: node.share("taken", None)),
        ("a shared list", lambda: node.array("taken", 3)),
        ("a shared list", lambda: node.region("taken", node.region("taken").size)),
        ("exists as an array", lambda: node.share("an array", {})),
        ("without a name", lambda: node.share(None, {})),
        ("node.share", lambda: node.from_array(None, {"a": np.zeros(3)})),
        ("node.share", lambda: node.from_array(None, np.ma.masked_all(3))),
        ("timeout is -1", lambda: node.open("taken", timeout=-1)),
    ]:
        with pytest.raises(dsm.UsageError, match=message):
            call()


def a_missing_name_fails_at_once_or_after_the_timeout(node):
    with pytest.raises(dsm.UnknownNameError):
        node.open("missing")
    with pytest.raises(dsm.WaitTimeoutError, match=r"'missing'.* within 0.02 s"):
        node.open("missing", timeout="20ms")


@pytest.mark.parametrize(
    "claim",
    [
        only_the_items_of_arrays_are_shared,
        masks_are_shared_even_if_nothing_was_masked,
        subclasses_keep_their_attributes,
        views_take_no_more_room_than_they_need,
        shared_arrays_are_copied_but_references_are_kept,
        a_plain_array_becomes_a_named_array,
        only_the_writer_can_store,
        classes_that_copy_their_arrays_cause_a_warning,
        a_failed_or_destroyed_object_leaves_its_name_free,
        mistakes_are_explained,
        a_missing_name_fails_at_once_or_after_the_timeout,
    ],
)
def test_on_two_nodes(two, claim):
    two.all(claim)


def create_released(node, home):
    node.share(f"object {home}", [np.arange(50_000)], consistency="release", home=home)
    node.from_array(f"array {home}", np.arange(50_000), consistency="release", home=home)


def read_released(node, home):
    return np.array([*node.open(f"object {home}"), node.open(f"array {home}")])


@pytest.mark.parametrize("home", ["first-touch", "cyclic", 1])
def test_initial_contents_need_no_barrier(two, home):
    two.workers[0].call(create_released, home)
    assert (two.workers[1].call(read_released, home) == np.arange(50_000)).all()


def share_mapped_file(node, path):
    mapped = np.load(path, mmap_mode="r")
    plain, masked = node.share("mapped", (mapped, np.ma.array(mapped)))
    plain[0] = 5
    return masked.tolist()


def test_a_read_only_memmap_becomes_a_writable_array(two, tmp_path):
    np.save(tmp_path / "a.npy", np.zeros(2))
    assert two.workers[0].call(share_mapped_file, tmp_path / "a.npy") == [5, 0]


def share_ones(node, name):
    node.share(name, [np.ones(5000)])


def sum_when_ready(node, name):
    return node.open(name, timeout=60)[0].sum()


def die_while_sharing(node, name):
    node.share(name, Calling(os._exit, 1))


@needs_etcd
def test_objects_and_waiters_outlive_a_creator_and_the_coordinator():
    with Cluster(nodes=3, replicas=1, metadata="etcd") as cluster:
        first, second, third = cluster.workers
        waiter = third.start(sum_when_ready, "late")
        first.call(share_ones, "early")
        wait_protected(cluster)
        first.start(die_while_sharing, "late")
        wait_until(lambda: first.process.poll() is not None)
        kill_node(cluster, 0)
        assert second.call(sum_when_ready, "early") == 5000
        second.call(share_ones, "late")
        assert waiter.result() == 5000
