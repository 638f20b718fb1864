"""Heaps on real clusters: blocks that move between workers and nodes, limits and statistics."""

from __future__ import annotations

import random

import pytest

from dsm.base.limits import OS_PAGE_BYTES
from dsm.errors import DSMError, InternalError
from dsm.protocol.wire.memory import heaps
from dsm.testing import Cluster
from dsm.testing.cluster import ManagerProcess, Worker
from helpers import heap_programs as programs
from helpers.waiting import wait_until

MIB = 1 << 20
SIZES = [0, 1, 31, 100, 4096, 5000, 65536, 262144, 300000, 3 * MIB]
POOLED = {"manager": "pooled"}

pytestmark = pytest.mark.usefixtures("slow_managers")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture
def workers(cluster):
    return cluster.workers


@pytest.mark.parametrize("manager", ["pooled", "direct"])
@pytest.mark.parametrize("kind", ["lazy", "eager"])
def test_blocks_pass_to_other_workers_and_are_freed_there(workers, manager, kind):
    name = f"passing-{manager}-{kind}"
    options = {"kind": kind, "manager": manager}
    refs = workers[0].call(programs.allocate, name, SIZES, 7, options)
    for other in workers[1:]:
        assert other.call(programs.read, refs) == [b"\7" * size for size in SIZES]
    before = workers[1].call(programs.figures, name)
    assert (before.in_use, before.allocated) == (len(SIZES), sum(SIZES))
    assert before.used >= before.allocated
    workers[1].call(programs.free, refs[::2])
    workers[3].call(programs.free, refs[1::2])
    after = workers[2].call(programs.figures, name)
    assert (after.in_use, after.used, after.allocated) == (0, 0, 0)
    assert after.managed == after.cached + after.spare + after.free
    assert (after.allocations, after.frees) == (len(SIZES), len(SIZES))
    assert workers[3].call(programs.check, name) is None
    workers[3].call(programs.destroy, name)


def test_reused_memory_is_zero(workers):
    for size in (100, 5000, 65536, 3 * MIB):
        refs = workers[0].call(programs.allocate, "zeros", [size] * 5, 255, POOLED)
        workers[2].call(programs.read, refs)
        workers[1].call(programs.free, refs)
        again = workers[1].call(programs.allocate, "zeros", [size] * 5)  # asserts that they are zero
        workers[1].call(programs.free, again)


@pytest.mark.parametrize("size", [16, 64, 1000, 65536])
def test_small_blocks_need_no_messages(workers, size):
    assert workers[0].call(programs.steady, "steady", size, 5000) == 0
    figures = workers[0].call(programs.figures, "steady")
    assert figures.in_use == 0


def test_blocks_that_another_worker_frees_return_in_batches(workers):
    rounds, size = 40, 512
    workers[0].call(programs.allocate, "batches", [], None, POOLED)
    workers[2].call(programs.allocate, "batches", [])
    before = workers[2].call(programs.requests_of)
    for _ in range(rounds):
        refs = workers[0].call(programs.allocate, "batches", [size] * 16)
        workers[2].call(programs.free, refs)
    sent = workers[2].call(programs.requests_of) - before - 1
    assert sent <= rounds * 16 / 32 + 2  # one message for 32 blocks, and one for the extent
    figures = workers[3].call(programs.figures, "batches")
    assert (figures.in_use, figures.refused_frees) == (0, 0)
    assert figures.pools[0].extents == 1


def test_a_pool_grows_and_releases_empty_extents(workers):
    options = {**POOLED, "min_system_alloc": "1M"}
    refs = workers[0].call(programs.allocate, "growing", [200_000] * 40, 1, options)
    grown = workers[0].call(programs.figures, "growing")
    assert grown.managed >= 8 * MIB and grown.pools[0].extents >= 8
    workers[0].call(programs.free, refs)
    workers[0].call(programs.trim, "growing")
    figures = workers[0].call(programs.figures, "growing")
    assert (figures.managed, figures.in_use) == (0, 0)
    assert figures.peak >= 8_000_000
    refs = workers[0].call(programs.allocate, "growing", [200_000] * 40, 1)
    workers[1].call(programs.free, refs)
    assert workers[0].call(programs.check, "growing") is None


def test_statistics_are_correct(workers):
    options = {**POOLED, "min_system_alloc": "4M"}
    refs = workers[0].call(programs.allocate, "true", [1000] * 100, 1, options)
    refs += workers[2].call(programs.allocate, "true", [MIB], 1)
    figures = workers[1].call(programs.figures, "true")
    assert figures.allocated == 100_000 + MIB
    assert figures.used == 100 * 1024 + MIB  # 1000 bytes are rounded up to 1024
    assert figures.in_use == 101
    assert figures.internal_fragmentation == pytest.approx(1 - figures.allocated / figures.used)
    assert [pool.node for pool in figures.pools] == [0, 1]
    for pool in figures.pools:
        assert pool.managed == pool.used + pool.cached + pool.spare + pool.free == 4 * MIB
        assert 0 < pool.largest_free <= pool.free
        assert pool.external_fragmentation == pytest.approx(1 - pool.largest_free / pool.free)
    assert figures.pools[1].used == MIB
    workers[3].call(programs.free, refs)
    assert workers[3].call(programs.figures, "true").used == 0


def test_destroying_a_heap_closes_it_in_every_worker(workers):
    for manager in ("pooled", "direct"):
        refs = workers[0].call(programs.allocate, "ending", [100, MIB], 1, {"manager": manager})
        assert workers[2].call(programs.use, refs[1]) == MIB
        workers[2].call(programs.destroy, "ending")
        for worker in workers:
            assert worker.call(programs.use, refs[1]) in ("ClosedError", "UnknownNameError")
        # The name can be used again, and new blocks are not mistaken for old ones.
        refs = workers[1].call(programs.allocate, "ending", [100], 2, {"manager": manager})
        assert workers[3].call(programs.read, refs) == [b"\2" * 100]
        workers[3].call(programs.destroy, "ending")


def _destroy_twice(node):
    heap = node.heap("twice", manager="pooled")
    block = heap.alloc(100)
    heap.destroy()
    return [_error(heap.destroy), _error(heap.alloc, 10), _error(heap.free, block), _error(heap.statistics)]


def _error(function, *arguments, **keywords):
    try:
        function(*arguments, **keywords)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return None


def test_a_destroyed_heap_refuses_every_call(workers):
    for said in workers[0].call(_destroy_twice):
        assert said.startswith("ClosedError: heap 'twice' is closed: it was destroyed; open it again with")


def _stale(node):
    """Use a heap that another worker has destroyed."""
    heap = node.stale
    return [_error(heap.alloc, MIB), _error(heap.alloc, 10), _error(heap.check)]


def _keep(node, name):
    node.stale = node.heap(name, manager="pooled")
    node.stale.alloc(10)


def test_a_heap_that_another_worker_destroyed_raises_closed_error(workers):
    workers[0].call(_keep, "stale")
    workers[2].call(programs.destroy, "stale")
    assert all(said.startswith("ClosedError") for said in workers[0].call(_stale))


def test_the_same_name_with_other_options_is_refused(workers):
    workers[0].call(programs.heap, "options", {"manager": "pooled", "max_bytes": "64M"})
    assert workers[2].call(programs.heap, "options").max_bytes == 64 * MIB
    assert workers[2].call(programs.heap, "options", {"manager": "pooled"}).kind == "lazy"
    with pytest.raises(Exception, match=r"cannot open heap 'options': max_bytes is 67108864, "):
        workers[3].call(programs.heap, "options", {"max_bytes": "32M", "manager": "pooled"})


def test_max_bytes_limits_all_nodes_together(workers):
    options = {**POOLED, "max_bytes": "6M", "min_system_alloc": "4M"}
    first = workers[0].call(programs.allocate, "bound", [3 * MIB], 1, options)
    second = workers[2].call(programs.allocate, "bound", [MIB], 1)  # of the 2 MiB that are left
    with pytest.raises(Exception, match="it already uses") as caught:
        workers[2].call(programs.allocate, "bound", [3 * MIB])
    assert type(caught.value).__name__ == "FullError"
    with pytest.raises(Exception, match="its limit is") as caught:
        workers[2].call(programs.allocate, "bound", [7 * MIB])
    assert type(caught.value).__name__ == "TooLargeError"
    # Another node can use the memory that one node frees, including the extent that it keeps.
    workers[1].call(programs.free, first)
    refs = workers[2].call(programs.allocate, "bound", [3 * MIB], 1)
    workers[3].call(programs.free, refs + second)
    assert workers[0].call(programs.check, "bound") is None


@pytest.mark.parametrize("pages", [1, 2, 5, 16])
@pytest.mark.parametrize("manager", ["pooled", "direct"])
def test_a_small_heap_can_be_used_up_to_its_limit(workers, manager, pages):
    """The limit may be too low for a whole span of blocks."""
    name, bound = f"small {manager} {pages}", pages * OS_PAGE_BYTES
    options = {"manager": manager, "max_bytes": bound}
    for size in (1, 100, bound // 2, bound - 1, bound):
        refs = workers[0].call(programs.allocate, name, [size], 1, options)
        assert workers[0].call(programs.figures, name).managed <= bound
        workers[0].call(programs.free, refs)
        workers[0].call(programs.trim, name)
    workers[0].call(programs.destroy, name)


def test_max_bytes_limits_direct_blocks(workers):
    options = {"manager": "direct", "max_bytes": "64K"}
    refs = workers[0].call(programs.allocate, "direct-bound", [30_000, 20_000], 1, options)
    with pytest.raises(Exception, match="heap 'direct-bound'") as caught:
        workers[2].call(programs.allocate, "direct-bound", [20_000])
    assert type(caught.value).__name__ == "FullError"
    workers[2].call(programs.free, refs)
    refs = workers[2].call(programs.allocate, "direct-bound", [60_000])
    assert workers[2].call(programs.figures, "direct-bound").direct_bytes == 61_440
    workers[0].call(programs.free, refs)


def _lazily(node):
    heap = node.heap("lazily", manager="direct")
    before = programs.requests_of(node)
    blocks = [heap.alloc(1000) for _ in range(10)]
    made = programs.requests_of(node) - before - 1
    figures = heap.statistics()
    blocks[0].array()[:] = 1
    used = heap.statistics()
    for block in blocks:
        block.free()
    return made, figures.direct, used.direct, heap.statistics().direct


def test_a_lazy_block_is_created_at_its_first_use(workers):
    assert workers[0].call(_lazily) == (0, 0, 1, 0)


def _release_far(node, ref, value):
    """Read, write and free a block under release consistency.  The write must not arrive after the free."""
    node.acquire()
    block = ref.block()
    seen = int(block.array()[0])
    block.array()[:] = value
    block.free()
    return seen


def _allocate_released(node, name, value):
    heap = node.heap(name, manager="pooled", consistency="release")
    block = heap.alloc(5000)
    assert not block.array().any()
    block.array()[:] = value
    node.release()
    return block.ref()


def test_blocks_under_release_consistency(workers):
    for turn in range(1, 30):
        ref = workers[0].call(_allocate_released, "released", turn)
        assert workers[2].call(_release_far, ref, 200) == turn
        workers[0].call(programs.figures, "released")  # the block has returned to its node
    figures = workers[0].call(programs.figures, "released")
    assert (figures.in_use, figures.refused_frees) == (0, 0)
    assert workers[0].call(programs.check, "released") is None


def _allocate_zeros(node, name, nbytes, count):
    heap = node.heap(name, manager="pooled", consistency="release")
    blocks = [heap.alloc(nbytes) for _ in range(count)]
    node.release()
    return [block.address for block in blocks]


def _with_blocks(node, name, nbytes, addresses, action):
    node.acquire()
    blocks = [node.heap(name, manager="pooled", consistency="release").block(it, nbytes) for it in addresses]
    largest = max(block.array().max() for block in blocks)
    for block in blocks:
        if action == "rehome":
            node.rehome(block.array())
        elif action == "fill and free":
            block.array()[:] = 9
            block.free()
    return largest


@pytest.mark.parametrize(("nbytes", "count"), [(4096, 64), (MIB, 1)])
def test_memory_that_its_new_home_has_freed_is_zeroed_despite_a_stale_copy(workers, nbytes, count):
    name, owner, other = f"stale {nbytes}", workers[0], workers[2]
    old = owner.call(_allocate_zeros, name, nbytes, count)
    for worker, action in ((other, "rehome"), (owner, "read"), (other, "fill and free")):
        worker.call(_with_blocks, name, nbytes, old, action)
    owner.call(programs.figures, name)  # the blocks have returned to their node
    new = owner.call(_allocate_zeros, name, nbytes, count)
    assert set(new) & set(old)
    assert owner.call(_with_blocks, name, nbytes, new, "read") == 0


def _churn(node, name, seed, rounds):
    """Allocate, check and free blocks at random, also those of other workers; return the remaining ones."""
    rng = random.Random(seed)
    heap = node.heap(name, manager="pooled", min_system_alloc="1M")
    mine = getattr(node, "churned", {})
    for _ in range(rounds):
        if mine and rng.random() < 0.5:
            address = rng.choice(list(mine))
            ref, value = mine.pop(address)
            block = ref.block()
            assert (block.array() == value).all()
            block.free()
        else:
            block = heap.alloc(rng.choice((10, 100, 1000, 9000, 70_000, 300_000)))
            assert not block.array().any()
            value = rng.randrange(1, 256)
            block.array()[:] = value
            mine[block.address] = (block.ref(), value)
    handed = dict(list(mine.items())[: len(mine) // 2])
    node.churned = {address: mine[address] for address in mine.keys() - handed.keys()}
    return handed


def _take_over(node, handed):
    node.churned = getattr(node, "churned", {}) | handed


def _let_go(node):
    for ref, value in node.churned.values():
        block = ref.block()
        assert (block.array() == value).all()
        block.free()
    node.churned = {}


def test_all_workers_exchange_blocks(workers):
    for turn in range(6):
        handed = [worker.start(_churn, "churn", 10 * turn + at, 60) for at, worker in enumerate(workers)]
        handed = [each.result() for each in handed]
        for at, worker in enumerate(workers):
            worker.call(_take_over, handed[at - 1 - turn % 3])
        assert workers[turn % 4].call(programs.check, "churn") is None
    for worker in workers:
        worker.call(_let_go)
    figures = workers[0].call(programs.figures, "churn")
    assert (figures.in_use, figures.used, figures.allocated, figures.refused_frees) == (0, 0, 0, 0)
    for worker in workers:
        worker.call(programs.trim, "churn")
    assert workers[0].call(programs.figures, "churn").managed == 0


def _rebel(node, name):
    """Send invalid requests; return the answers."""
    heap = node.heap(name, manager="pooled")
    number, home = heap._memory.number, heap._memory.node
    far = 1 - home
    said = []
    huge = (1 << 64) - 1
    for body in (
        heaps.HeapTake(number, 200, 1), heaps.HeapTake(number, -1, 1), heaps.HeapTake(number, 0, 0),
        heaps.HeapTake(number, 0, huge), heaps.HeapTake(999, 0, 1), heaps.HeapAllocate(number, -1),
        heaps.HeapAllocate(number, huge), heaps.HeapAllocate(number, 10, 3),
        heaps.HeapAllocate(number, 10, 0), heaps.HeapAllocate(number, 10, huge),
        heaps.HeapAllocate(number, 1 << 46),
        *(heaps.HeapFree(number, at, address, 5) for at in (home, far) for address in (0, -1, 16, huge)),
        heaps.HeapFree(number, -5, 16, 5), heaps.HeapFree(number, 99, 16, 5),
        *(heaps.HeapGrow(number, node_, 16, size, 5) for node_ in (home, far) for size in (0, -1, huge)),
        heaps.HeapGrow(number, 99, 16, 5, -1), heaps.HeapUnrequested(number, 99, 1, 5),
        heaps.HeapFindBlock(number, home, 16), heaps.HeapFindBlock(number, far, 16),
        heaps.DestroyHeap(999), heaps.FindHeap(999), heaps.FindHeap("absent"),
        heaps.OpenHeap(heap.options.__class__("x", "fast", "pooled", 4096, 0, 4096, "sequential", False)),
        heaps.OpenHeap(heap.options.__class__("", "lazy", "pooled", 4096, 0, 4096, "sequential", False)),
    ):  # fmt: skip
        try:
            answer = node._attachment.session.call(body, object)[0]
            said.append((body, getattr(answer, "lost", False) or answer))
        except DSMError as error:
            assert not isinstance(error, InternalError), (body, error)
    # Free blocks that were never allocated, and overwrite the cache.
    given = node._attachment.session.call(
        heaps.HeapReturn(number, 1 << 40, (16, 0, huge)), heaps.HeapReturned
    )[0]
    assert set(given.refused) == {16, 0, huge}
    heap.alloc(100).free()
    cache = heap._memory.cache
    for at in (63, far, home):
        cache.return_home(at, 4096, 5)
    heap.statistics()
    cache.map[:] = bytes(255 - at % 251 for at in range(len(cache.map)))
    heap.statistics()
    return said


def test_invalid_requests_of_a_worker_are_refused():
    with Cluster(nodes=2, workers=2) as cluster:
        good, rebel, far, _ = cluster.workers
        refs = good.call(programs.allocate, "rebels", [100, 5000], 5, POOLED)
        far.call(programs.allocate, "rebels", [100])
        said = rebel.call(_rebel, "rebels")
        lost = [body for body, answer in said if answer is True]
        assert all(isinstance(body, heaps.HeapFree) and body.node in (-5, 99) for body in lost)
        assert len(lost) == len(said) == 2
        rebel.kill()
        wait_until(lambda: rebel.process.poll() is not None)
        assert good.call(programs.read, refs) == [b"\5" * 100, b"\5" * 5000]
        assert good.call(programs.check, "rebels") is None
        good.call(programs.free, refs)
        far.call(programs.destroy, "rebels")
        assert [manager.process.poll() for manager in cluster.managers] == [None, None]


def _destroy_as_an_array(node, name):
    heap = node.heap(name, manager="pooled")
    array = heap.array(100)
    said = [_error(node.destroy, array), _error(heap.alloc(10)._region()[0].destroy)]
    array[:] = 1
    heap.free(array)
    return said


def test_the_memory_of_a_heap_cannot_be_destroyed_as_an_array(workers):
    for said in workers[2].call(_destroy_as_an_array, "whole"):
        assert said.startswith("UsageError") and "belongs to heap 'whole' and may hold other blocks" in said
    assert workers[0].call(programs.check, "whole") is None


def _eager_release(node):
    heap = node.heap("eager release", kind="eager", consistency="release", min_system_alloc="1M")
    block = heap.alloc(10_000)
    block.array()[:] = 3
    node.release()
    return block.ref()


def test_eager_memory_under_release_consistency(workers):
    ref = workers[2].call(_eager_release)
    assert workers[0].call(_release_far, ref, 4) == 3
    assert workers[2].call(programs.figures, "eager release").in_use == 0


def test_a_new_node_can_use_older_heaps():
    secret = "0" * 64
    managers, workers = [], []
    try:
        managers.append(ManagerProcess(secret, ["--listen", "127.0.0.1:0", "--ranks", "2"], None))
        workers.append(Worker(managers[0].socket, 0, 2, None))
        workers[0].wait_attached()
        refs = workers[0].call(programs.allocate, "joined", [100, MIB], 5, POOLED)
        options = ["--listen", "127.0.0.1:0", "--ranks", "2", "--join", managers[0].listen]
        managers.append(ManagerProcess(secret, options, None))
        workers.append(Worker(managers[1].socket, 1, 2, None))
        workers[1].wait_attached()
        assert workers[1].call(programs.read, refs)[0] == b"\5" * 100
        workers[1].call(programs.free, refs)
        assert workers[0].call(programs.figures, "joined").in_use == 0
    finally:
        for worker in workers:
            worker._end()
        for manager in reversed(managers):
            manager.end()
