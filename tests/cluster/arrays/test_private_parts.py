"""A change to a shared object arrives or raises, and a pool's task gets shared memory by reference."""

import copy
import dataclasses
import subprocess
import sys
import time
import uuid
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster


@dataclasses.dataclass
class Model:
    weights: np.ndarray
    best: float = 0


def state():
    return {"best": 0, "log": [], "seen": set(), "model": Model(np.zeros(4)), "weights": np.zeros(4)}


def change(node, statement, call):
    it = node.share(statement + call, state())
    if node.rank == 1:
        exec(statement, {"it": it, "copy": copy})
    try:
        eval(call, {"node": node})
    except dsm.UsageError as error:
        return str(error)
    return node.allreduce(1)


@pytest.fixture
def pair():
    with Cluster(nodes=2) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("statement", "call"),
    [
        ('it["best"] = 1', "node.barrier()"),
        ('it["log"].append(1)', "node.allreduce(1)"),
        ('it["seen"].add(1)', "node.split(0)"),
        ('it["weights"] = it["weights"] + 1', "node.barrier()"),
        ('it["model"].best = 1', "node.barrier()"),
    ],
)
def test_all_ranks_learn_of_a_private_change_once(pair, statement, call):
    other, own = pair.all(change, statement, call)
    assert "has changed a part of the shared dict" in own, own
    assert "rank 1" in other and "shared" in other
    assert pair.all(dsm.Node.allreduce, 1) == [2, 2]


@pytest.mark.parametrize(
    "statement", ['it["weights"] += 1', 'it["model"].weights[0] = 1', 'copy.copy(it)["best"] = 1']
)
def test_stores_into_arrays_and_changes_to_copies_are_allowed(two, statement):
    assert two.all(change, statement, "node.barrier()") == [2, 2]


def is_changed_by(node, obj, statement):
    name = node.broadcast(uuid.uuid4().hex)
    exec(statement, {"it": node.share(name, obj)})
    try:
        node._unshared.check()
    except dsm.UsageError:
        return True
    return False


@pytest.mark.parametrize("dtype", ["f8", "f4", "i1", "u2", "?", "c16", "U2", "M8[s]", "i4,f4"])
def test_printing_a_masked_array_is_no_change(two, dtype):
    assert not any(two.all(is_changed_by, np.ma.zeros(3, dtype), "repr(it), it.filled()"))


@pytest.mark.parametrize("dtype", ["f8", "i1"])
def test_a_new_fill_value_is_a_change(two, dtype):
    assert all(two.all(is_changed_by, np.ma.zeros(3, dtype), "it.fill_value = 3"))


@pytest.mark.parametrize(
    "statement",
    ['it[0].attrs["a"] = 1', 'it[0].columns.name = "a"', 'it[1].attrs["a"] = 1', 'it[1].name = "a"'],
)
def test_new_names_and_attrs_of_frames_are_changes(two, statement):
    pandas = pytest.importorskip("pandas")
    assert all(two.all(is_changed_by, [pandas.DataFrame({"x": [1]}), pandas.Series([1])], statement))


def count_comparisons(node):
    class Counted:
        def __reduce__(self):
            counts.append(time.sleep(0.05))
            return int, ()

    counts = []
    node.share("slow", [])
    node._unshared.watch([Counted()], [], node.region("slow"), False)
    for _ in range(100):
        node.barrier()
    return len(counts)


def test_a_slow_comparison_does_not_run_at_every_barrier(pair):
    assert max(pair.all(count_comparisons)) < 10


@pytest.mark.parametrize("end", ["", "node.close()"])
def test_a_change_after_the_last_barrier_fails_the_program(end):
    program = f"import dsm; node = dsm.attach(); node.share('state', {{}})['best'] = 1; {end}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "shared dict 'state'" in done.stderr


@pytest.mark.parametrize("end", ["", "node.close()"])
@pytest.mark.parametrize("start", ["attach()", "start(workers=2)"])
def test_stores_into_an_objects_arrays_let_the_program_end_well(start, end):
    program = f"import dsm, numpy; node = dsm.{start}; node.share('a', [numpy.zeros(9)])[0][1] = 1; {end}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


class Image(np.ndarray):
    def __reduce__(self):
        return np.asarray(self).__reduce__()


def image(node):
    made = node.array(None, 3, fill=1).view(Image)
    made.unit = "m"
    return made


SENT = {
    "shared masked array": lambda node: node.share("depth", np.ma.masked_equal([1.0, 0, 1], 0)),
    "masked view": lambda node: np.ma.masked_array(node.array(None, 3, fill=1), copy=False),
    "subclass": image,
    "records": lambda node: node.array(None, 3, "f8,").view(np.recarray),
    "one record": lambda node: node.array(None, 3, "f8,")[1],
    "data object": lambda node: node.new_object(5).array[2:],
}
kept = []


def send(node, kind):
    kept[:] = [SENT[kind](node)]
    return bytes(ForkingPickler.dumps(kept[0]))


def store(node, data):
    received = ForkingPickler.loads(data)
    received[0] = 7
    if np.ma.isMaskedArray(received) and received.mask.ndim:
        received[2] = np.ma.masked
    return type(received), getattr(received, "unit", None)


def inspect_sent(node):
    it = kept.pop()
    is_masked = not np.ma.getmask(it).ndim or it.mask[2]
    return (type(it), getattr(it, "unit", None)), np.asarray(it[0]).item() in (7, (7,)) and is_masked


@pytest.mark.parametrize("kind", SENT)
def test_a_pools_task_stores_into_the_original(two, kind):
    sender, receiver = two.workers
    assert (receiver.call(store, sender.call(send, kind)), True) == sender.call(inspect_sent)


def send_and_free(node):
    obj = node.new_object(2)
    obj.array[:] = 3
    data = bytes(ForkingPickler.dumps(obj.array))
    del obj
    node.new_object(2).array[:] = 4
    return data


def receive(node, data):
    return ForkingPickler.loads(data).tolist()


def test_the_array_of_a_data_object_outlives_its_sender(two):
    assert two.workers[1].call(receive, two.workers[0].call(send_and_free)) == [3, 3]


def open_after_freeing(node):
    reference = dsm.ref(node.new_object(2).array)
    node.names()  # reports the release
    with pytest.raises(dsm.ClosedError):
        reference.array()


def test_a_reference_to_a_freed_data_object_cannot_reach_the_next_one(two):
    two.workers[0].call(open_after_freeing)


def create_again(node, method, first, second):
    create, name = getattr(node, method), f"{method} {first}"
    create(name, first), create(name, first)
    with pytest.raises(dsm.UsageError, match="created it from other values"):
        create(name, second)
    node.destroy(name)
    assert str(create(name, second)) == str(second)


@pytest.mark.parametrize(
    ("method", "first", "second"),
    [("from_array", np.zeros(10**6), np.ones(10**6)), ("share", {"rate": 1}, {"rate": 2})],
)
def test_other_values_under_a_used_name_are_refused(two, method, first, second):
    two.workers[0].call(create_again, method, first, second)


def create_with_one_other_item(node):
    values = np.zeros(10**6)
    node.from_array("nearly the same", values)
    values[123_457] = 1
    with pytest.raises(dsm.UsageError, match="created it from other values"):
        node.from_array("nearly the same", values)


def test_one_other_item_under_a_used_name_is_refused(two):
    two.workers[0].call(create_with_one_other_item)


def test_unpushed_stores_of_a_client_that_is_never_closed_fail_the_program():
    program = """if True:
        import dsm
        node = dsm.attach()
        node.publish("numbers", node.new_object(3))
        server = dsm.Server(size="1M").__enter__()
        obj = dsm.connect(server.address).need("numbers")
        obj.array[0] = 1
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "Call obj.push()" in done.stderr, done.stderr
