"""Objects between workers and remote clients, also when processes die."""

import asyncio
import multiprocessing
import os
import queue
import signal
import subprocess
import sys
import zlib
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.base.limits import OBJECT_STREAM_BYTES
from dsm.base.units import show_bytes
from dsm.cli.status import render
from dsm.inspection import find_clusters
from dsm.protocol.wire.memory import heaps
from dsm.testing import Cluster
from helpers.object_programs import blocks_in_use, call, keep, publish, read, serve, wrap
from helpers.waiting import wait_until

#: Takes several pieces.
VALUES = np.arange(300_000)


@pytest.mark.parametrize("share", [publish, wrap])
def test_others_read_and_write_an_object(cluster, client, run, share, request):
    name, other = request.node.name, cluster.workers[0]
    waiting = other.start(read, name)
    handle = run(share, name, VALUES.copy())
    assert np.array_equal(waiting.result(), VALUES)
    other.call(call, "put", handle[8:], -VALUES[1:])
    into = np.empty_like(VALUES)
    assert client.get(handle, into=into).result() is into
    assert np.array_equal(into, -VALUES)
    assert np.array_equal(run(read, name), -VALUES)


def _count(node, handle):
    return [future.result() for future in [node.fetch_add(handle) for _ in range(100)]]


@pytest.mark.parametrize("share", [publish, wrap])
def test_atomics_lose_no_update(cluster, client, share, request):
    handle = cluster.workers[0].call(share, request.node.name, np.zeros(1, "i8"))
    first, second = (worker.start(_count, handle) for worker in cluster.workers)
    assert sorted(_count(client, handle) + first.result() + second.result()) == list(range(300))


def _change(node, name):
    obj = node.need(name)
    obj.array += 1
    return obj.array.ctypes.data, obj.is_copy


def test_workers_share_memory_and_clients_exchange_copies(cluster, client):
    publish(client, "same", np.zeros(1))
    obj = client.need("same")
    first, second = (worker.call(_change, "same") for worker in cluster.workers)
    assert first == second == (first[0] // 64 * 64, False)
    assert (obj.is_copy, obj.array[0]) == (True, 0)
    obj.pull()
    obj.array *= 10
    obj.push()
    assert cluster.workers[0].call(read, "same") == 20


def _huge(node):
    obj = node.new_object(5 << 30, "u1")
    obj.array[-1] = 7
    node.publish("huge", obj)
    return obj.handle()


def test_data_can_exceed_4_gib(cluster, client):
    handle = cluster.workers[0].call(_huge)
    assert (len(handle), client.get(handle[-2:]).result()) == (5 << 30, b"\0\7")
    client.drop("huge")


def test_asyncio_has_the_same_methods(cluster, address):
    async def main():
        async with await dsm.connect_async(address) as client:
            cancelled = asyncio.create_task(client.need("async"))
            wanted = client.want("async", lambda obj: obj.deep_copy())
            pool = await client.pool("async")
            obj = await client.new_object(2, "i8", pool=pool)
            obj.array[:] = 4
            cancelled.cancel()
            await client.publish("async", obj)
            assert obj.compare(await wanted) is None
            olds = await asyncio.gather(*(client.fetch_add(obj.handle()[:8]) for _ in range(3)))
            await obj.pull()
            assert (olds, obj.array.tolist()) == ([4, 5, 6], [7, 4])
            assert (await obj.references(), await pool.close()) == (2, 2)

    asyncio.run(main())
    assert cluster.workers[0].call(read, "async").tolist() == [7, 4]


def test_a_client_uses_handles_without_numpy(client, address):
    obj = client.pack_object({"x": b"abc"})
    code = (
        f"import dsm, sys; assert dsm.connect({address!r}).get('{obj.handle()}').result() == b'abc';"
        "assert not {'numpy', 'dsm._native'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_closing_a_client_ends_its_waits_and_wrapped_objects(client):
    cleaned = queue.Queue()
    wanted = client.want("never", print)
    client.publish("closing", client.wrap_object(b"x", cleaned.put))
    client.close()
    assert isinstance(wanted.exception(10), dsm.ClosedError)
    assert cleaned.get(timeout=10) == b"x"


def _fork(node):
    obj = node.new_object(1, "i8")

    def child():
        node.fetch_add(obj.handle(), obj.references()).result()

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    wait_until(lambda: obj.references() == 1)
    return obj.array


def test_a_forked_child_takes_its_own_reference(cluster):
    assert cluster.workers[0].call(_fork) == 2


def _with_properties(node, name, variables):
    with mock.patch.dict(os.environ, {f"DSM_HEAP_{key.upper()}": value for key, value in variables.items()}):
        pool = node.pool(name)
    before = pool.info().managed
    with node.new_object(1, pool=pool):
        assert (pool.heap.options.consistency, pool.heap.options.debug) == ("sequential", False)
        return before >> 10, pool.info().managed >> 10


@pytest.mark.parametrize(
    ("variables", "kib"),
    [
        ({"consistency": "release", "debug": "1"}, (0, 16384)),
        ({"min_system_alloc": "1M"}, (0, 1024)),
        ({"max_bytes": "4K"}, (0, 4)),
        ({"kind": "eager", "min_system_alloc": "1M"}, (1024, 1024)),
        ({"kind": "eager", "eager_manager": "direct"}, (0, 4)),
        ({"lazy_manager": "direct"}, (0, 4)),
        ({"lazy_manager": "direct", "page_size": "64K"}, (0, 64)),
    ],
)
def test_every_property_has_an_effect(cluster, variables, kib):
    assert cluster.workers[0].call(_with_properties, str(variables), variables) == kib


def _damage(node):
    heap = node.pool("damaged").heap
    block = heap.alloc(64)
    heap._memory.call(heaps.HeapFree(heap._memory.number, node.node_id, block.address, 64), heaps.HeapFreed)
    block.free()


def test_the_check_finds_a_double_free(cluster, client):
    cluster.workers[0].call(_damage)
    with pytest.raises(dsm.InternalError, match="invalid block"):
        client.pool("damaged").check()
    client.pool("damaged").close()


def test_status_shows_real_totals(cluster, client):
    client.register_type("mesh")
    objects = [client.new_object(1024 - 64, "u1", tag="mesh", pool="shown") for _ in range(3)]
    objects.pop()
    client.publish("mesh/0", objects[0])
    (status,) = find_clusters(cluster.managers[1].socket).clusters
    lines = [" ".join(line.split()) for line in render(status).splitlines()]
    assert "shown lazy pooled 2 2 KiB 3 KiB 16 MiB" in lines
    assert f"mesh yes 2 {show_bytes(2 * 976)}" in lines
    assert f"{objects[0].handle().number:x} mesh 976 B shown 1 2 mesh/0" in lines


def test_the_references_of_dead_processes_are_returned():
    with Cluster(nodes=2, workers=2) as cluster, dsm.connect(cluster.workers[0].call(serve)) as client:
        watcher, holder, creator, _ = cluster.workers
        cleaned, managers = queue.Queue(), ("pooled", "direct")
        client.publish("wrapped", client.wrap_object(b"x", cleaned.put))
        for name in managers:
            client.pool(name, manager=name)
            creator.call(publish, name, VALUES, name)
        creator.kill()
        for name in ("wrapped", *managers):
            holder.call(keep, name)
            assert holder.call(read, name)[-1] in (ord("x"), VALUES[-1])
            client.drop(name)
        assert [watcher.call(blocks_in_use, name) for name in managers] == [1, 1]
        assert cleaned.empty()
        holder.kill()
        assert cleaned.get(timeout=10) == b"x"
        wait_until(lambda: [watcher.call(blocks_in_use, name) for name in managers] == [0, 0])


def test_a_stopped_owner_times_out_and_a_dead_node_loses_its_objects():
    with Cluster(nodes=2) as cluster, dsm.connect(cluster.workers[0].call(serve), timeout=1) as client:
        survivor, owner = cluster.workers
        wrapped, pooled = owner.call(wrap, "wrapped", VALUES), owner.call(publish, "pooled", VALUES)
        owner.kill(signal.SIGSTOP)
        wait_until(lambda: dsm.system.processes.proc.process_state(owner.pid)[0] == "T")
        with pytest.raises(dsm.PageTimeoutError, match="serves the object"):
            client.get(wrapped).result()
        os.kill(cluster.managers[1].pid, signal.SIGKILL)
        wait_until(lambda: client.names() == ["pooled"])
        with pytest.raises(dsm.ClosedError, match="wrapped it has ended"):
            client.get(wrapped).result()
        for method, window in (("get", pooled), ("get", pooled[:8]), ("fetch_add", pooled[:8])):
            with pytest.raises(dsm.PageLostError):
                survivor.call(call, method, window)
            with pytest.raises(dsm.PageLostError):
                call(client, method, window)
        client.drop("pooled")
        wait_until(lambda: client.pool().info().objects == 0)


def test_new_objects_avoid_pages_that_were_lost():
    with Cluster(nodes=2) as cluster, dsm.connect(cluster.workers[0].call(serve)) as client:
        survivor, writer = cluster.workers
        sizes = {"small": 1, "large": len(VALUES), "remote": 1}
        for name, size in sizes.items():
            survivor.call(publish, name, VALUES[:size], name)
            writer.call(_change, name)
            client.drop(name)
        os.kill(cluster.managers[1].pid, signal.SIGKILL)
        wait_until(lambda: not client.types())
        publish(client, "remote", VALUES[:1], "remote")
        for name in ("small", "large"):
            survivor.call(publish, name, VALUES[: sizes[name]], name)
        assert {name: len(read(client, name)) for name in sizes} == sizes


def _get_large(node, handle):
    before = node.statistics().pages_in
    data = node.get(handle).result()
    return zlib.crc32(data), node.statistics().pages_in - before


@pytest.mark.parametrize("home", [0, 1])
def test_a_large_get_moves_no_pages_and_never_reads_stale_ones(cluster, home):
    owner, reader = cluster.workers[home], cluster.workers[1 - home]
    values = np.arange(OBJECT_STREAM_BYTES // 8 + 1000)
    handle = owner.call(publish, f"large/{home}", values)
    assert reader.call(_get_large, handle[3:-2]) == (zlib.crc32(values.tobytes()[3:-2]), 0)
    values[300_000] += 1
    reader.call(call, "fetch_add", handle[8 * 300_000 :][:8])
    assert reader.call(_get_large, handle)[0] == zlib.crc32(values)
