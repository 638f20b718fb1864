"""With etcd and replicas, the store moves to another node, and its clients do not notice."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.etcd import needs_etcd
from helpers.waiting import wait_until

pytestmark = needs_etcd
LARGE = 4 << 20
kept = {}


def serve(node):
    kept["server"] = dsm.Server(size="1M", node=node).__enter__()
    return kept["server"].address


def prepare(node):
    node.pages("small", 2, 8)
    large = node.pages("large", 3, LARGE)
    with node.transaction() as transaction:
        for index in range(3):
            transaction.write(large, index, b"x" * LARGE)
    node.publish("counter", node.new_object(1, "i8", pool="mine"))


def append(node):
    with node.pages("small").edit(0) as page:
        page[1] = 2


def need(node, name):
    return node.need(name).meta


async def count(address, stop):
    """Every update and every addition takes effect exactly once."""
    async with await dsm.connect_async(address) as client:
        table, counter, done = await client.pages("small"), await client.need("counter"), 0
        while not stop.is_set():
            versions = await asyncio.gather(*(table.update(1, b"") for _ in range(20)))
            assert sorted(versions) == list(range(20 * done + 1, 20 * done + 21))
            assert await client.fetch_add(counter.handle()) == done
            done += 1


@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP])
def test_calls_locks_and_objects_continue_on_the_next_leader(failure, monkeypatch):
    if failure == signal.SIGSTOP:
        monkeypatch.delenv("DSM_FAILURE_TIMEOUT")
    stop = threading.Event()
    with ThreadPoolExecutor() as threads, Cluster(3, replicas=1, metadata="etcd") as cluster:
        wait_protected(cluster)
        cluster.workers[0].call(prepare)
        address = cluster.workers[2].call(serve)
        with dsm.connect(address) as client:
            table, counter = client.pages("small"), client.need("counter")
            counting = threads.submit(asyncio.run, count(address, stop))
            needing = cluster.workers[2].start(need, "late")
            with table.edit(0, duration=600) as page:
                page[0] = 1
                appending = cluster.workers[1].start(append)
                wait_until(lambda: table.info().waiting and table.version(1) > 40, 60, "all clients are busy")
                cluster.managers[0].process.send_signal(failure)
                assert table.info().waiting == 1
            appending.result()
            kill_node(cluster, 0)
            wait_protected(cluster)
            kill_node(cluster, 1)
            assert table.read(0) == (b"\1\2" + bytes(6), 2)
            stop.set()
            counting.result(60)
            assert client.pages("large").read(2) == (b"x" * LARGE, 1)
            client.publish("late", client.new_object(1, meta="in a new pool"))
            assert needing.result() == "in a new pool"
            client.drop("counter")
            counter.release()
            pool = client.pool("mine")
            wait_until(lambda: not pool.info().managed, 60, "the dead node's extent is returned")


def test_without_replicas_the_store_is_lost_with_its_node():
    with Cluster(2, metadata="etcd") as cluster:
        needing = cluster.workers[1].start(need, "never")
        kill_node(cluster, 0)
        with pytest.raises(dsm.NodeLostError):
            needing.result()
