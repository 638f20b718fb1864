"""Tasks wait for synchronization objects without blocking their loop, and can be cancelled at any point."""

import asyncio
import contextlib
import os
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from dsm.worker.runtime import calls
from dsm.worker.synchronization.coroutines import LONG_WAITS

#: More tasks than a process has slots.
MANY = 300
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


def run(node, function, *arguments):
    result = asyncio.run(asyncio.wait_for(function(node, *arguments), 50))
    assert not calls._long
    return result


async def until(condition):
    while not condition():
        await asyncio.sleep(0.001)


async def waiting(coroutine):
    """Start a task, and return it when its call has been posted."""
    before = set(calls._long)
    task = asyncio.ensure_future(coroutine)
    await until(lambda: any(call.slots for call in calls._long.copy() - before))
    return task


async def cancel(task):
    while task.cancel():
        await asyncio.sleep(0)
    assert task.cancelled()


def section(node, kind, name, timeout=None):
    if kind == "rwlock":
        return node.rwlock(name).write(timeout)
    return getattr(node, kind)(name, timeout=timeout)


async def count(node, kind, consistency):
    total = node.array(f"{kind} {consistency}", 1, "i8", consistency=consistency)

    async def add():
        async with section(node, kind, "count"):
            value = int(total[0])
            await asyncio.sleep(0)
            total[0] = value + 1

    await asyncio.gather(*(add() for _ in range(50)))
    await node.barrier_async("counted", 2)
    return int(total[0])


@pytest.mark.parametrize(
    ("kind", "consistency"), [("lock", "release"), ("rwlock", "sequential"), ("semaphore", "release")]
)
def test_tasks_on_two_nodes_exclude_each_other(two, kind, consistency):
    assert two.all(run, count, kind, consistency) == [100] * 2


@scenario
async def timeouts_and_cancellations_leave_nothing_held(node):
    for kind in ("lock", "rwlock", "semaphore"):
        async with section(node, kind, "cancel"):
            for timeout in (0, 0.01):
                with pytest.raises(dsm.WaitTimeoutError):
                    await asyncio.create_task(section(node, kind, "cancel", timeout).__aenter__())
            await cancel(await waiting(section(node, kind, "cancel").__aenter__()))
        granted = asyncio.create_task(section(node, kind, "cancel").__aenter__())
        await asyncio.sleep(0)
        await cancel(granted)
        async with section(node, kind, "cancel", 10):
            pass


@scenario
async def a_cancelled_release_still_releases_once(node):
    semaphore = node.semaphore("once", 0)
    task = asyncio.create_task(semaphore.release_async())
    await asyncio.sleep(0)
    await cancel(task)
    assert [await semaphore.acquire_async(1, 10), await semaphore.acquire_async(1, 0)] == [True, False]


@scenario
async def readers_enter_together(node):
    everyone = asyncio.Barrier(MANY)

    async def read():
        async with node.rwlock("readers").read():
            await everyone.wait()

    await asyncio.gather(*(read() for _ in range(MANY)))
    assert await node.rwlock("readers").acquire_write_async(10)


@scenario
async def a_lock_belongs_to_its_task(node):
    lock = node.lock("owned")
    stranger = asyncio.create_task(release_when(lock, held := asyncio.Event()))
    async with lock:
        held.set()
        with pytest.raises(dsm.NotOwnerError):
            await stranger
        with pytest.raises(dsm.UsageError, match="not reentrant"):
            await lock.acquire_async()
        with pytest.raises(dsm.UsageError, match="not reentrant"):
            lock.acquire()
    assert await asyncio.wait_for(lock.acquire_async(), 10)
    lock.release()


async def release_when(lock, event):
    await event.wait()
    lock.release()


@scenario
async def to_thread_calls_are_separate_owners(node):
    lock, loop = node.lock("to_thread"), asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        loop.set_default_executor(first)
        assert await asyncio.to_thread(lock.acquire)
        assert not await asyncio.to_thread(lock.acquire, 0)
        loop.set_default_executor(second)
        await asyncio.to_thread(lock.release)
        assert first.submit(lock.acquire, 10).result()  # without asyncio, the thread is the owner
        with pytest.raises(dsm.NotOwnerError):
            await asyncio.to_thread(lock.release)
        first.submit(lock.release).result()


@scenario
async def a_briefly_set_event_wakes_every_waiting_task(node):
    event = node.event("pulse")
    tasks = await waiting(asyncio.gather(*(event.wait_async() for _ in range(3000))))
    assert not event.is_set()
    event.set()
    event.clear()
    assert all(await tasks)
    assert not await event.wait_async(0.01)


@scenario
async def waits_for_many_objects_do_not_hold_up_another(node):
    events = [node.event(f"many {number}") for number in range(MANY)]
    tasks = [asyncio.create_task(event.wait_async()) for event in events]
    await until(lambda: len(calls._long) > LONG_WAITS)
    assert not await events[100].wait_async(0)  # queues behind every task's first attempt
    events[100].set()
    assert await tasks.pop(100)
    await asyncio.gather(*map(cancel, tasks))


@scenario
async def notifications_reach_more_tasks_than_there_are_slots(node):
    condition, arrived, items = node.condition("items"), [], []

    async def consume():
        async with condition:
            arrived.append(None)
            await condition.wait_for_async(lambda: items)
            return items.pop()

    tasks = asyncio.gather(*(consume() for _ in range(MANY)))
    await until(lambda: len(arrived) == MANY)
    for number in range(60):
        async with condition:
            items.append(number)
            await asyncio.to_thread(condition.notify)
    await until(lambda: not items)
    async with condition:
        items.extend(range(60, MANY))
        condition.notify_all()
    assert sorted(await tasks) == list(range(MANY))


@scenario
async def a_cancelled_waiter_gets_the_lock_and_passes_its_notification_on(node):
    condition, arrived = node.condition("heir"), []

    async def wait():
        await condition.acquire_async()
        arrived.append(None)
        try:
            return await condition.wait_async()
        finally:
            condition.release()

    first, second = asyncio.create_task(wait()), asyncio.create_task(wait())
    await until(lambda: len(arrived) == 2)
    async with condition:
        assert not await condition.wait_async(0.01)
        condition.notify()
    first.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await first
    assert first.cancelled() and await second


@scenario
async def cancellation_breaks_a_barrier(node):
    other = await waiting(node.barrier_async("broken", 3))
    await cancel(await waiting(node.barrier_async("broken", 3)))
    with pytest.raises(dsm.BrokenBarrierError):
        await other


@scenario
async def a_task_repairs_the_lock_of_a_dead_owner(node):
    lock = node.lock("died")
    if (child := os.fork()) == 0:
        os._exit(lock.acquire())
    os.waitpid(child, 0)
    with pytest.raises(dsm.OwnerDiedError):
        await lock.acquire_async()
    lock.consistent()
    async with lock:
        pass
    assert lock.acquire(10)


@pytest.mark.parametrize("function", SCENARIOS, ids=lambda function: function.__name__)
def test_that(two, function):
    two.workers[1].call(run, function)


def objects(node):
    kinds = ("lock", "rwlock", "semaphore", "event", "condition", "atomic")
    return [node, *(getattr(node, kind)("sent") for kind in kinds)]


def send(node):
    return [pickle.dumps(each) for each in objects(node)]


def receive(node, sent):
    assert [repr(pickle.loads(each)) for each in sent] == list(map(repr, objects(node)))
    for each in sent:
        with pytest.raises(dsm.UsageError, match="belongs to"):
            pickle.loads(each.replace(node.cluster.encode(), b"0" * len(node.cluster)))


def test_the_node_and_its_objects_open_only_in_their_cluster(two):
    two.workers[1].call(receive, two.workers[0].call(send))
