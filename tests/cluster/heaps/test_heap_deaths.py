"""Workers and nodes die while they use a heap: what returns to the pools, and what is lost."""

from __future__ import annotations

import random

import pytest

from dsm.base.types import RegionOptions
from dsm.errors import ClosedError, UnknownNameError
from dsm.testing import Cluster
from helpers import heap_programs as programs
from helpers.waiting import wait_until

MIB = 1 << 20
POOLED = {"manager": "pooled"}

pytestmark = pytest.mark.usefixtures("slow_managers")


def test_the_cache_of_a_dead_worker_returns_to_the_pool():
    with Cluster(nodes=2, workers=2) as cluster:
        mine, dying, far, other = cluster.workers
        refs = mine.call(programs.allocate, "dying", [1000] * 20, 1, POOLED)
        kept = dying.call(programs.allocate, "dying", [100, 1000, 5000, 65536, MIB], 2)
        dying.call(programs.free, refs)
        far_refs = other.call(programs.allocate, "dying", [300] * 7)
        dying.call(programs.free, far_refs)  # too few for a batch, so they stay in its cache
        before = mine.call(programs.figures, "dying")
        assert before.in_use == 5 and before.pools[0].cached > 0
        dying.kill()
        wait_until(lambda: dying.process.poll() is not None)
        wait_until(lambda: _cached(mine) < before.pools[0].cached)
        after = mine.call(programs.figures, "dying")
        assert after.in_use == 5 and after.pools[0].used == before.pools[0].used
        assert mine.call(programs.read, kept)[0] == b"\2" * 100
        mine.call(programs.free, kept)
        for worker in (mine, far):
            worker.call(programs.trim, "dying")
        # Only the cache of the other worker may still contain blocks.
        ended = mine.call(programs.figures, "dying")
        assert (ended.in_use, ended.used, ended.pools[0].managed) == (0, 0, 0)
        assert mine.call(programs.check, "dying") is None


def _cached(worker):
    return worker.call(programs.figures, "dying").pools[0].cached


def test_the_blocks_of_a_lost_node_are_lost_and_their_bytes_free():
    options = {**POOLED, "max_bytes": "8M", "min_system_alloc": "4M"}
    with Cluster(nodes=3) as cluster:
        first, second, third = cluster.workers
        refs = third.call(programs.allocate, "lost", [100] * 40 + [MIB], 1, options)
        mine = first.call(programs.allocate, "lost", [100], 3)
        second.call(programs.allocate, "lost", [])
        cluster.managers[2].process.kill()
        wait_until(lambda: first.call(_nodes) == (0, 1) == second.call(_nodes))
        assert first.call(programs.use, refs[0]) == "PageLostError"
        second.call(programs.free, refs)
        figures = first.call(programs.figures, "lost")
        assert (figures.lost_frees, figures.in_use, figures.silent) == (41, 1, ())
        assert second.call(programs.read, mine) == [b"\3" * 100]
        # The blocks of the dead node do not count any more.
        refs = second.call(programs.allocate, "lost", [3 * MIB], 1)
        first.call(programs.free, refs + mine)
        assert first.call(programs.check, "lost") is None


def _make(node, name, sizes, manager):
    heap = node.heap(name)
    blocks = [heap.alloc(size, manager=manager) for size in sizes]
    return [block.ref() for block in blocks]


def _resize(node, refs, sizes):
    heap = refs[0].block().heap
    return [heap.realloc(ref.block(), size).ref() for ref, size in zip(refs, sizes, strict=True)]


def test_requested_bytes_are_counted_at_the_home_of_a_block():
    sizes = [1, 100, 5000, 262144, 300_000, 3 * MIB]
    with Cluster(nodes=3) as cluster:
        first, second, third = cluster.workers
        refs = [each.call(programs.allocate, "asked", sizes, None, POOLED) for each in cluster.workers]
        direct = [each.call(_make, "asked", [100, 5000], "direct") for each in cluster.workers]
        # Every node frees and resizes blocks of the others.
        first.call(programs.free, [refs[1].pop(0), refs[2].pop(0)])
        second.call(programs.free, [refs[0].pop(), refs[2].pop(), direct[0].pop(0)])
        third.call(programs.free, refs[1][-2:])
        del refs[1][-2:]
        shorter = [1, 90, 4000, 1000, 2]
        refs[0] = second.call(_resize, refs[0], shorter)
        direct[2] = first.call(_resize, direct[2], [200, 4000])
        asked = [sum(shorter), sum(sizes[1:4]), sum(sizes[1:5])]
        figures = first.call(programs.figures, "asked")
        assert figures.allocated == sum(asked) + 5000 + 5100 + 4200
        assert figures.in_use == 5 + 3 + 4 + 1 + 2 + 2
        cluster.managers[1].process.kill()
        wait_until(lambda: first.call(_nodes) == (0, 2) == third.call(_nodes))
        figures = third.call(programs.figures, "asked")
        # Direct blocks of the dead node exist until they are freed, but their requested size is unknown.
        assert (figures.in_use, figures.direct) == (5 + 4 + 1 + 2 + 2, 5)
        assert figures.allocated == asked[0] + asked[2] + 5000 + 3 * 4096 + 4200
        for left in (refs[0], refs[2], *direct):
            first.call(programs.free, left)
        figures = third.call(programs.figures, "asked")
        assert (figures.in_use, figures.used, figures.allocated) == (0, 0, 0)


def _nodes(node):
    return node.nodes


def _extent(node):
    return node._regions.create(RegionOptions(100_000, home=node.node_id, use="extent"))[0].number


def _is_there(node, number):
    try:
        node._regions.open(number)
    except UnknownNameError, ClosedError:  # destroyed before or during the call
        return False
    return True


def test_an_extent_without_a_heap_ends_with_its_worker():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        number = second.call(_extent)
        assert first.call(_is_there, number)
        second.kill()
        wait_until(lambda: not first.call(_is_there, number))


def _churn_forever(node, name, seed):
    rng = random.Random(seed)
    heap = node.heap(name, manager="pooled")
    live = []
    while True:
        live.append(heap.alloc(rng.choice((10, 100, 1000, 70_000)), zero=False))
        if len(live) > 60:
            for block in rng.sample(live, 50):
                live.remove(block)
                block.free()


def test_killed_workers_lose_only_their_own_blocks():
    """Workers die at any instruction.  The heap stays consistent, and only their blocks remain in use."""
    with Cluster(nodes=2, workers=3) as cluster:
        mine = cluster.workers[0]
        mine.call(programs.allocate, "kills", [], None, POOLED)
        dying = [worker for at, worker in enumerate(cluster.workers) if at % 3]
        for at, worker in enumerate(dying):
            worker.start(_churn_forever, "kills", at)
        rng = random.Random(3)
        for worker in dying:
            wait_until(lambda: mine.call(programs.figures, "kills").in_use > 0)
            mine.call(programs.steady, "kills", 1000, rng.randrange(2000))
            worker.kill()
        for worker in dying:
            wait_until(lambda worker=worker: worker.process.poll() is not None)

        def settled():
            figures = mine.call(programs.figures, "kills")
            return all(pool.cached == 0 for pool in figures.pools[1:])

        wait_until(settled)
        mine.call(programs.trim, "kills")
        wait_until(lambda: mine.call(programs.check, "kills") is None)
        figures = mine.call(programs.figures, "kills")
        assert figures.in_use <= len(dying) * (61 + 32)
        assert figures.cached == 0
        refs = mine.call(programs.allocate, "kills", [100] * 1000, 1)
        mine.call(programs.free, refs)
        mine.call(programs.destroy, "kills")
