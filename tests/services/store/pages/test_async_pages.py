"""Versioned pages from asyncio."""

from __future__ import annotations

import asyncio

import pytest

import dsm


@pytest.fixture
def run(cluster, table):
    """Await ``function(client, table)`` with an asyncio client."""

    async def main(function):
        async with await dsm.connect_async(cluster.servers[0]) as client:
            return await function(client, await client.pages(table.name))

    return lambda function: asyncio.run(main(function))


def test_the_classes_have_the_same_methods():
    for name in ("VersionedPages", "PageLock", "Transaction"):
        ours, theirs = (dir(getattr(dsm, prefix + name)) for prefix in ("", "Async"))
        assert [each for each in ours if each[0] != "_"] == [each for each in theirs if each[0] != "_"]


def test_thousands_of_tasks_can_queue_for_one_page(run, table):
    async def crowd(client, pages):
        async with pages.edit(0, duration=600):
            updates = asyncio.gather(*(pages.update(0, b"") for _ in range(2000)))
            while (await pages.info()).waiting < 2000:
                pass
        return await updates

    assert run(crowd) == list(range(2, 2002))


def test_a_transaction_can_use_the_table_of_a_clone(run, table):
    async def transfer(client, pages):
        async def copy(t):
            t.write(pages, 1, await t.read(pages, 0))

        async with await client.clone() as clone:
            await clone.transact(copy)
        return await pages.read(1)

    table.update(0, b"data")
    assert run(transfer) == (b"data", 1)


def test_a_task_that_is_cancelled_at_any_step_leaves_no_lock(run):
    async def cancel(client, pages):
        async def edit():
            async with pages.edit(0, duration=600):
                await asyncio.sleep(0)

        for steps in range(30):
            task = asyncio.create_task(edit())
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert (await pages.info()).locked == 0

    run(cancel)
