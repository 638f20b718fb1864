"""`Node.numpy_memory` places new arrays in shared memory, and frees them when no process can use them."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest

import dsm
from dsm import _native
from helpers.waiting import wait_until

#: Numbers of items for a block from the cache and for one from the pool.
SIZES = (10, 100_000)
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


def shared(array):
    return _native.region_find(array.ctypes.data) is not None


@scenario
def only_arrays_created_in_the_block_are_shared(node):
    for size in (0, *SIZES):
        with node.numpy_memory():
            with node.numpy_memory():
                a = np.arange(size)
            arrays = [a, a + 1, a.copy(), np.zeros(size), a.astype("U6"), np.fromiter(iter(a), "i8")]
        assert all(map(shared, arrays)) and not shared(a + 1)
        assert arrays[-1].tolist() == list(range(size))


@scenario
def pointers_and_the_results_of_dsm_stay_private(node):
    with node.numpy_memory():
        arrays = [np.empty(3, object), np.zeros(3, "i8,O"), np.matrix([[None]]).copy()]
        arrays += [node.page_table(np.ones(3)), node.home_of(np.ones(3))]
    assert not any(map(shared, arrays))


@scenario
def reused_memory_is_zeroed(node):
    with node.numpy_memory():
        for size in SIZES * 3:
            np.ones(size)
            assert not np.zeros(size).any()


@scenario
def resizing_preserves_the_values(node):
    with node.numpy_memory():
        a = np.arange(5)
        parsed = np.fromstring("1 " * 50_000, sep=" ")  # grows without the interpreter's lock
    for size in (*SIZES, 5):
        a.resize(size, refcheck=False)
        assert shared(a) and a.sum() == 10
    assert shared(parsed) and parsed.sum() == 50_000


@scenario
def exceptions_pass_through_the_hook(node):
    with node.numpy_memory():
        with pytest.raises(ValueError, match="broadcast"):
            np.ones(SIZES[0]) + np.ones(SIZES[1])
        with pytest.raises(MemoryError):
            np.empty(1 << 60, "u1")


@scenario
def threads_get_separate_blocks(node):
    def work(value):
        with node.numpy_memory():
            arrays = [np.full(size, value) for size in range(1, 40_000, 999)]
        return all(shared(a) and (a == value).all() for a in arrays)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(work, range(8)))


@scenario
def a_forked_child_keeps_arrays_that_its_parent_drops(node):
    read, write = os.pipe()
    with node.numpy_memory():
        arrays = [np.ones(size) for size in SIZES]
        if (child := os.fork()) == 0:
            os.read(read, 1)
            good = all(a.all() for a in arrays) and not shared(np.ones(3))
            del arrays
            with node.numpy_memory():
                good &= shared(np.ones(3))
            os._exit(not good)
        del arrays
        for size in SIZES:
            np.zeros(size)
    os.write(write, b".")
    assert os.waitpid(child, 0)[1] == 0


@scenario
def neither_side_of_a_fork_reuses_an_inherited_array_as_a_temporary(node):
    with node.numpy_memory():
        arrays = [np.ones(32_768)]  # the smallest size that numpy reuses
    child = os.fork()
    reused = shared(arrays.pop() * 3)
    if not child:
        os._exit(reused)
    assert (os.waitpid(child, 0)[1], reused) == (0, False)


def wait_until_freed(node):
    heap = node.heap("dsm.numpy")
    wait_until(lambda: heap.statistics().in_use == 0)
    assert heap.statistics().refused_frees == 0
    heap.check()
    heap.destroy()


@pytest.mark.parametrize("function", SCENARIOS, ids=lambda function: function.__name__)
def test_that(two, function):
    two.workers[0].call(function)
    two.workers[0].call(wait_until_freed)


def send(node):
    with node.numpy_memory():
        references = [bytes(ForkingPickler.dumps(np.ones(size)[1:])) for size in SIZES]
        for size in SIZES:
            np.zeros(size)
    return references


def receive(node, references):
    sums = [a.sum() for a in map(ForkingPickler.loads, references) if shared(a)]
    node.heap("dsm.numpy").destroy()
    return sums


def test_a_reference_outlives_its_array(two):
    assert two.workers[1].call(receive, two.workers[0].call(send)) == [size - 1 for size in SIZES]


def add_to_a_sent_array(node):
    with node.numpy_memory() as heap:
        arrays = [np.ones(100_000)]
    reference = dsm.ref(arrays[0][1:])
    values = (arrays.pop() + 5)[0], reference.array()[0]
    heap.destroy()
    return values


def test_a_sent_array_is_not_reused_as_a_temporary(two):
    assert two.workers[0].call(add_to_a_sent_array) == (6, 1)


OUTLIVES = """
import dsm, numpy as np

node = dsm.attach()
with node.numpy_memory():
    numbers, objects = np.ones(100_000), np.array([{}, None])
    node.close()
    print(np.ones(3).sum(), objects[0])
del numbers, objects

class Last:
    def __del__(self, zeros=np.zeros):
        print(len(zeros(100_000)))

block = dsm.attach().numpy_memory()
block.__enter__()
numbers, last = np.ones(100_000), Last()
dsm.ref(numbers)
"""


def test_arrays_can_outlive_the_node_and_the_program():
    done = subprocess.run([sys.executable, "-c", OUTLIVES], capture_output=True, text=True, timeout=50)
    assert (done.returncode, done.stdout, done.stderr) == (0, "3.0 {}\n100000\n", "")
