"""A failed access just before a release does not skip that release."""

import asyncio

import pytest

import dsm


def in_a_with_block(held, stale):
    with held:
        stale[0] += 1


def before_a_finally_clause(held, stale):
    held.acquire()
    try:
        stale[0] += 1
    finally:
        held.release()


def in_a_coroutine(held, stale):
    async def store():
        async with held:
            stale[0] += 1

    asyncio.run(store())


HELD = {
    "lock": lambda node, name: node.lock(name),
    "condition": lambda node, name: node.condition(name),
    "semaphore": lambda node, name: node.semaphore(name, 1),
}


def stale_array(node):
    stale = node.array("stale", 1)
    node.destroy("stale")
    return stale


def fail(node, kind, block):
    with pytest.raises(dsm.ClosedError):
        block(HELD[kind](node, f"{kind} {block.__name__}"), stale_array(node))


def is_free(node, kind, block):
    return HELD[kind](node, f"{kind} {block.__name__}").acquire(timeout=20)


@pytest.mark.parametrize("kind", HELD)
@pytest.mark.parametrize("block", [in_a_with_block, before_a_finally_clause, in_a_coroutine])
def test_another_node_can_acquire_afterwards(two, kind, block):
    two.workers[0].call(fail, kind, block)
    assert two.workers[1].call(is_free, kind, block)


def fail_with_a_pin_and_a_readers_lock(node):
    for held in node.pin(node.array("pinned", 1)), node.rwlock("table").read():
        with pytest.raises(dsm.ClosedError):
            in_a_with_block(held, stale_array(node))


def write(node):
    with node.rwlock("table").write():
        node.array("pinned", 1)[0] = 1
    return node.array("pinned", 1)[0]


def test_pins_and_readers_locks_end_too(two):
    two.workers[0].call(fail_with_a_pin_and_a_readers_lock)
    assert two.workers[1].call(write) == 1
