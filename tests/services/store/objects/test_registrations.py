"""Pools that register their memory: when registrations begin and end, and that the frames stay in place."""

import concurrent.futures
import ctypes
import gc
import os
import subprocess
import sys

import numpy as np
import pytest

import dsm
from dsm.base.limits import OBJECT_STREAM_BYTES
from dsm.testing import Cluster
from helpers.matrix import repeats
from helpers.waiting import wait_until


class Card:
    """Records registrations, and fails if one ends twice."""

    def __init__(self):
        self.begun, self.active, self.failing = [], {}, set()

    def register(self, memory):
        if "register" in self.failing:
            raise OSError("no more keys")
        self.begun.append(memory.ctypes.data)
        self.active[len(self.begun)] = memory.ctypes.data, memory.nbytes
        return len(self.begun)

    def deregister(self, handle):
        del self.active[handle]
        if "deregister" in self.failing:
            raise OSError("the card is busy")

    def pool(self, node, **options):
        name = os.urandom(8).hex()
        return node.pool(name, register=self.register, deregister=self.deregister, **options)


@pytest.fixture
def call(cluster):
    return cluster.workers[1].call


def _churn(node, count):
    card, random = Card(), np.random.default_rng(0)
    pool, objects = card.pool(node, kind="eager", min_system_alloc="1M"), [None] * 100
    assert len(card.active) == 1
    for place, size in zip(random.integers(100, size=count), random.integers(1, 40_000, count), strict=True):
        objects[place] = node.new_object(int(size), "u1", pool=pool)
    usage, extents = pool.info(), pool.heap.statistics().pools[0].extents
    assert 1 < extents == len(card.active) and usage.registered_bytes == usage.managed
    assert usage.registrations == len(card.begun) == len(set(card.begun)) < 10
    pool.close()
    assert card.active == {}


@pytest.mark.parametrize("count", [1000, pytest.param(repeats(100_000), marks=pytest.mark.slow)])
@pytest.mark.timeout(800)  # the long form takes 80 s on an idle machine
def test_an_eager_pool_registers_each_extent_once(call, count):
    call(_churn, count, timeout=780)


def _register_lazily(node):
    card = Card()
    pool = card.pool(node)
    objects = [node.new_object(100, meta="m", pool=pool.name) for _ in range(3)]
    assert (card.begun, pool.info().registered_bytes) == ([], 0)
    for obj in objects:
        with obj.registration() as place:
            start, size = card.active[place.handle]
            assert start + place.offset == place.address == obj.array.ctypes.data
            assert place.nbytes == 800 and place.offset + 800 <= size
    assert (pool.info().registrations, pool.info().registered_bytes) == (1, size)


def test_a_lazy_pool_registers_at_the_first_request(call):
    call(_register_lazily)


def _free_extents(node, manager):
    card = Card()
    pool = card.pool(node, kind="eager", manager=manager, min_system_alloc="1M")
    objects = [node.new_object(900_000, "u1", pool=pool) for _ in range(4)]
    assert len(card.active) == 4
    objects.clear()
    wait_until(lambda: pool.info().objects == 0 and not pool.heap.trim() and not card.active)
    assert (pool.info().registrations, pool.info().registered_bytes) == (4, 0)


@pytest.mark.parametrize("manager", ["pooled", "direct"])
def test_a_registration_ends_with_its_extent(call, manager):
    call(_free_extents, manager)


def _wrap(node, kind):
    card, array, active_at_cleanup = Card(), np.zeros(9), []
    pool = card.pool(node, kind=kind, manager="direct")
    obj = node.wrap_object(array, lambda _: active_at_cleanup.append(len(card.active)), pool=pool)
    assert len(card.active) == (kind == "eager")
    with obj.registration() as place:
        assert place == (1, 0, array.ctypes.data, 72)
    obj.release()
    wait_until(lambda: active_at_cleanup)
    assert active_at_cleanup == [0]


@pytest.mark.parametrize("kind", ["eager", "lazy"])
def test_wrapped_memory_is_registered_until_its_cleanup(call, kind):
    call(_wrap, kind)


def _fail(node):
    card = Card()
    pool = card.pool(node, kind="eager", manager="direct")
    card.failing = {"register"}
    for create in (lambda: node.new_object(9, pool=pool), lambda: node.wrap_object(np.zeros(9), pool=pool)):
        with pytest.raises(OSError, match="no more keys"):
            create()
    gc.collect()
    wait_until(lambda: pool.info().managed == 0)
    card.failing = {"deregister"}
    objects = [node.new_object(9, pool=pool) for _ in range(3)]
    objects.pop()
    wait_until(lambda: len(card.active) == 2)
    assert pool.close() == 2 and card.active == {}


def test_failing_functions_lose_no_memory():
    with Cluster() as cluster:
        before = _frame_files(cluster.managers[0])
        cluster.workers[0].call(_fail)
        cluster.workers[0].call(_collect)
        wait_until(lambda: _frame_files(cluster.managers[0]) == before)


def _collect(node):
    gc.collect()


def _frame_files(manager):
    listing = subprocess.run(["ls", "-l", f"/proc/{manager.pid}/fd"], capture_output=True, text=True)
    return listing.stdout.count("dsm-frames")


def _misuse(node):
    card = Card()
    pool = card.pool(node)
    foreign = node.new_object(9, pool=pool) if node.rank == 0 else None
    foreign = node.open_object(node.broadcast(foreign and foreign.handle()))
    node.barrier()
    if node.rank == 0:
        return
    own = node.new_object(9, pool=pool)
    for action, message in [
        (lambda: node.pool("half", register=card.register), "Pass register and deregister"),
        (lambda: node.pool("half", register=1, deregister=2), "pass a function"),
        (lambda: node.pool(pool.name, register=print, deregister=print), "cannot change the functions"),
        (lambda: node.new_object(1).registration().__enter__(), "has no register function"),
        (lambda: node.wrap_object(np.ones(1)).registration().__enter__(), "has no register function"),
        (lambda: node.wrap_object(own.array, pool=pool), "cannot register a shared array"),
        (lambda: foreign.registration().__enter__(), "belongs to node 0"),
    ]:
        with pytest.raises(dsm.UsageError, match=message):
            action()
    with pytest.raises(dsm.NotPermittedError, match="read-only"):
        node.wrap_object(b"text", pool=pool).registration().__enter__()
    with own.registration(), pytest.raises(dsm.UsageError, match="a device may be using"):
        pool.close()
    pool.close()
    with pytest.raises(dsm.UsageError, match="its pool is closed"):
        own.registration().__enter__()


def test_unsafe_uses_are_refused(cluster, client):
    cluster.all(_misuse)
    with pytest.raises(dsm.UsageError, match="remote client"):
        client.pool(register=print, deregister=print)
    with pytest.raises(dsm.UsageError, match="only a copy"):
        client.new_object(1).registration().__enter__()


ENDINGS = """
import dsm, multiprocessing, os, sys

class Handle(str):
    def __del__(self, write=os.write, getpid=os.getpid, creator=os.getpid()):
        if self == "parent" and getpid() != creator:
            write(1, b"destroyed by the child")

def register(name):
    node = dsm.attach()
    pool = node.pool(name, kind="eager", register=lambda memory: Handle(name), deregister=print)
    return node.new_object(1, pool=pool)

kept = register("parent")
child = multiprocessing.get_context("fork").Process(target=register, args=["child"])
child.start()
child.join()
"""


@pytest.mark.parametrize(
    "ending", ["", "dsm.attach().close()", "raise ValueError", "dsm.attach().pool('parent').close()"]
)
def test_each_process_ends_its_own_registrations_once(ending):
    done = subprocess.run(
        [sys.executable, "-uc", ENDINGS + ending], capture_output=True, text=True, timeout=60
    )
    assert done.stdout.split() == ["child", "parent"], done.stderr


class PipeCard:
    """Like a device, a pipe refers to the physical pages that `vmsplice` has given it."""

    def register(self, memory):
        self.reader, writer = os.pipe()
        self.places = range(memory.ctypes.data, memory.ctypes.data + len(memory), len(memory) // 16)[1:]
        vectors = np.array([(address, 1) for address in self.places], np.uint64)
        assert ctypes.CDLL(None).vmsplice(writer, vectors.ctypes, len(vectors), 0) == len(vectors)
        os.close(writer)

    def deregister(self, _):
        os.close(self.reader)

    def read(self):
        return os.read(self.reader, 100)


def _crowd_out_and_return(node, megabytes, filler_megabytes):
    card = PipeCard()
    pool = node.pool(
        "p", min_system_alloc=megabytes << 20, register=card.register, deregister=card.deregister
    )
    obj = None
    if node.rank == 0:
        obj = node.new_object((megabytes << 20) - (64 << 10), "u1", pool=pool)
        with obj.registration():
            obj.array[:] = 1
    obj = node.open_object(node.broadcast(obj and obj.handle()))
    if node.rank == 1:
        obj.array[:] = 2
    node.barrier()
    filler = node.array("filler", filler_megabytes << 20, "u1")
    filler[node.part(filler)] = 1
    node.barrier()
    assert filler.all()
    node.barrier()
    if node.rank == 0:
        with obj.registration():
            obj.array[:] += 1
            assert card.read() == b"\3" * 15
    node.barrier()
    assert (obj.array == 3).all()
    return node.statistics().bytes_evicted


@pytest.mark.parametrize(
    ("limit", "spills", "sizes"), [("0", False, (80, 1)), ("64M", False, (8, 70)), ("64M", True, (8, 160))]
)
def test_the_frames_stay_in_place_while_the_pages_move(limit, spills, sizes, monkeypatch, tmp_path):
    monkeypatch.setenv("DSM_MEMORY", limit)
    if spills:
        monkeypatch.setenv("DSM_SPILL", str(tmp_path))
    with Cluster(nodes=2) as cluster:
        evicted = cluster.all(_crowd_out_and_return, *sizes)
    assert (evicted[0] > 0) == (limit != "0")


def _get_during_a_transfer(node):
    obj = node.new_object(OBJECT_STREAM_BYTES, "u1", pool=Card().pool(node)) if node.rank == 0 else None
    handle = node.broadcast(obj and obj.handle())
    if node.rank == 0:
        with obj.registration():
            node.barrier()
            node.barrier()
            obj.array[:] = 1
    else:
        node.barrier()
        seen = np.empty(len(handle), "u1")
        future = node.get(handle, into=seen)
        is_early = bool(concurrent.futures.wait([future], 0.3).done)
        node.barrier()
        future.result()
        assert not is_early and seen.all()
    node.barrier()


def test_a_large_get_waits_for_the_device(cluster):
    cluster.all(_get_during_a_transfer)


def _reenter(node):
    pool = node.pool("nested", register=lambda _: obj.registration().__enter__(), deregister=print)
    obj = node.new_object(1, pool=pool)
    with pytest.raises(dsm.UsageError, match="while its register function is running"):
        obj.registration().__enter__()
    assert pool.close() == 1


def test_a_register_function_cannot_use_its_own_memory(call):
    call(_reenter)


def _exceed_limit(node):
    card = Card()
    pool = card.pool(node, min_system_alloc="64M")
    with pytest.raises(dsm.LimitError, match="must stay in memory"):
        node.new_object(1, pool=pool).registration().__enter__()
    assert card.begun == []


def test_an_extent_that_exceeds_the_memory_limit_is_refused(monkeypatch):
    monkeypatch.setenv("DSM_MEMORY", "32M")
    with Cluster() as cluster:
        cluster.workers[0].call(_exceed_limit)
