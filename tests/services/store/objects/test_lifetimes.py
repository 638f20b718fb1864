"""Operations in flight, forks, exits and races with closing."""

import asyncio
import contextlib
import multiprocessing
import queue
import socket
import subprocess
import sys
import threading
from concurrent.futures import Future
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.base.limits import MAX_RELAYED_BYTES, OBJECT_DIRECT_BYTES, OBJECT_PIECE_BYTES
from dsm.services.manager.store import object_streams
from dsm.services.protocol.wire.store.objects import ClosePool
from dsm.services.store.objects import data_object
from dsm.services.store.objects.scheduler import scheduler
from dsm.services.store.objects.session import session_of
from dsm.services.store.session import StoreLink
from dsm.system.loop import Loop
from helpers.waiting import wait_until

FORK = multiprocessing.get_context("fork")


@contextlib.contextmanager
def stalled(handle):
    """Hold back this process's operations on an object."""
    resume = threading.Event()
    scheduler.submit(handle.number, Future(), resume.wait)
    try:
        yield
    finally:
        resume.set()


def _release_early(node):
    obj = node.pack_object({"x": b"abc"}, tag="early")
    with stalled(obj.handle()), obj:
        future = node.get(obj.handle())
    assert future.result(10) == b"abc"
    assert "early" not in node.types()


def test_an_operation_keeps_its_object_until_it_ends(run):
    run(_release_early)


def test_a_stalled_object_does_not_delay_others(client):
    first, *others = (client.new_object(1) for _ in range(40))
    with stalled(first.handle()):
        futures = [client.get(obj.handle()) for obj in others]
        assert [future.result(10) for future in futures] == [bytes(8)] * 39


def _add_then_pull(node):
    obj = node.new_object(1, "i8")
    with stalled(obj.handle()):
        for _ in range(50):
            node.fetch_add(obj.handle())
    obj.pull()
    return obj.array[0]


def test_pull_follows_earlier_operations(run):
    assert run(_add_then_pull) == 50


def test_many_asyncio_pulls_follow_earlier_operations_without_overloading_the_server(address):
    async def main():
        async with await dsm.connect_async(address) as client:
            obj = await client.new_object(OBJECT_PIECE_BYTES, "u1")
            with stalled(obj.handle()):
                added = [client.fetch_add(obj.handle()[:8]) for _ in range(50)]
            await obj.pull()
            assert obj.array[0] == len(added)
            await asyncio.gather(*(obj.pull() for _ in range(MAX_RELAYED_BYTES // OBJECT_PIECE_BYTES + 50)))

    asyncio.run(main())


def test_publish_rejects_changes_that_were_not_uploaded(client):
    obj = client.new_object(1)
    obj.handle()
    obj.array[:] = 5
    with pytest.raises(dsm.UsageError, match="push"):
        client.publish("filled", obj)
    obj.push()
    client.publish("filled", obj)
    assert client.need("filled").array == 5


def _fork_wrapped(node):
    obj, frozen = node.wrap_object(np.zeros(1, "i8")), node.wrap_object(b"x")

    def child():
        obj.array[0] = 5
        obj.push()
        node.fetch_add(obj.handle(), 100)
        obj.pull()
        frozen.pull()
        assert (obj.is_copy, obj.array[0]) == (True, 105)

    (process := FORK.Process(target=child)).start()
    process.join()
    return process.exitcode, obj.array[0]


def test_wrapped_memory_is_a_copy_in_a_forked_child(cluster):
    assert cluster.workers[0].call(_fork_wrapped) == (0, 105)


def _fork_and_release(node):
    released = FORK.Event()

    def child(array, obj):
        released.wait(10)
        array[:] = obj.array[:] = 1

    process = FORK.Process(target=child, args=(node.new_object(4, tag="inherited").array, node.new_object(4)))
    process.start()  # drops the arguments
    later = [node.new_object(4) for _ in range(10)]
    kept = "inherited" in node.types()
    released.set()
    process.join()
    wait_until(lambda: "inherited" not in node.types())
    return process.exitcode, kept, any(obj.array.any() for obj in later)


def test_inherited_objects_live_until_the_child_exits(cluster):
    assert cluster.workers[0].call(_fork_and_release) == (0, True, False)


AT_EXIT = """
import sys, dsm
class Last:
    def __init__(self):
        self.used, self.unused, self.handle = dsm.connect(sys.argv[1]), dsm.connect(sys.argv[1]), sys.argv[2]
        self.used.fetch_add(self.handle).result()
    def __del__(self):
        print(self.used.fetch_add(self.handle).result())
        self.unused.names()
last = Last()
"""


def test_a_finalizer_at_exit_does_not_hang(client, address):
    obj = client.new_object(1, "i8")
    command = [sys.executable, "-c", AT_EXIT, address, str(obj.handle())]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout == "1\n"
    assert "Python is exiting" in done.stderr


def test_operations_run_inline_if_no_thread_can_start(client):
    no_threads = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("no threads"))
    with no_threads, pytest.raises(dsm.LimitError, match="no threads"):
        client.names()
    obj = client.new_object(1)
    with no_threads:
        assert client.get(obj.handle()).result(10) == bytes(8)


def test_an_old_session_does_not_take_the_notices_of_a_new_one(client, address):
    (old := StoreLink(client._store)).close()
    found = queue.Queue()
    client.want("noticed", found.put)
    with mock.patch.object(client._store, "link", return_value=old):
        session_of(client._store, None)
    with dsm.connect(address) as other:
        other.publish("noticed", other.new_object(1, meta=7))
    assert found.get(timeout=10).meta == 7


def _race_with_close(node):
    open_pool, closed = data_object.open_pool, []

    def open_and_close_once(*arguments):
        pool = yield from open_pool(*arguments)
        if not closed:
            closed.append((yield ClosePool(pool._number)))
        return pool

    with mock.patch.object(data_object, "open_pool", open_and_close_once), node.new_object(1, pool="raced"):
        return node.pool("raced").close()


def test_a_pool_that_is_given_by_name_restarts_if_it_was_just_closed(run):
    assert run(_race_with_close) == 1


def _large_lazy_object(node):
    pool = node.pool("large")
    with node.new_object(OBJECT_DIRECT_BYTES, "u1", pool=pool):
        assert pool.info().managed >= OBJECT_DIRECT_BYTES
    wait_until(lambda: pool.info().managed == 0)
    pool.check()


def test_a_lazy_pool_does_not_reuse_large_blocks(run):
    run(_large_lazy_object)


def _destroy_heap(node):
    with pytest.raises(dsm.UsageError, match="belongs to a pool"):
        node.pool().heap.destroy()


def test_the_heap_of_a_pool_cannot_be_destroyed(cluster):
    cluster.workers[0].call(_destroy_heap)


def test_a_stream_disconnects_a_silent_reader(monkeypatch):
    monkeypatch.setattr(object_streams, "STORE_TIMEOUT_S", 0.01)
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.closing(Loop()) as loop:
        object_streams.ObjectStream(loop, None, {}, ours)
        assert loop.run_until(lambda: ours.fileno() < 0, 10)
