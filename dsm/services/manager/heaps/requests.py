"""Answers requests about heaps from this node's workers, and requests from other nodes about this node's
pools.

This module keeps the node's pools (`dsm.services.manager.heaps.pool`), one for each heap that a worker here
has opened.

Workers request memory from the pool of their own node.  A request about another node's block is forwarded to
that node's manager.  When a worker frees small blocks that belong to another node, they accumulate in the
worker's cache, and this manager returns them to their pools in batches.

With replicas, this node also serves the pools of dead nodes (`backups`), and every answer waits until the
backups have the change.
"""

from collections.abc import Callable
from functools import partial, reduce
from typing import Any

from msgspec.structs import replace

from dsm.base.types import HeapOptions, HeapRecord, RegionInfo
from dsm.base.units import show_bytes
from dsm.errors import (
    DSMError,
    InternalError,
    LimitError,
    Status,
    UsageError,
    WireError,
    error_for,
    status_of,
)
from dsm.manager.core import Core
from dsm.manager.events import countdown
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.resources import shortage
from dsm.manager.workers.session import WorkerSession, relay
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.backups import HeapBackups
from dsm.services.manager.heaps.eager import Backing
from dsm.services.manager.heaps.extents import HeapExtents
from dsm.services.manager.heaps.pool import NodePool, closed
from dsm.services.manager.heaps.routing import PoolRouter
from dsm.services.protocol.wire.store.objects import ObjectBlock
from dsm.system.log import logger
from dsm.system.processes import proc

#: Answers a request about a pool of this node: ``handler(pool, body, then)``.
PoolHandler = Callable[[NodePool, Any, Callable[[heaps.NodeReply], None]], None]

#: Clean up a table of direct blocks whenever it has grown by this many entries.
CLEAN_UP_EACH = 1024

#: Requests that concern all of a node's pools for a heap, including those that it has inherited.
_FOR_ALL_POOLS = heaps.HeapTrim, heaps.HeapFigures, heaps.HeapCheck
#: Requests that can return memory to a pool.
_FREEING = heaps.HeapFree, heaps.HeapFreeMany, heaps.HeapGrow
#: Replies by request type if this node has no pool for the heap.  All other requests are refused.
_REPLIES_WITHOUT_POOL: dict[type, heaps.NodeReply] = {
    heaps.HeapTrim: heaps.HeapDone(),
    heaps.HeapFigures: heaps.HeapDone(),
    heaps.HeapCheck: heaps.HeapDone(),
    heaps.HeapFlush: heaps.HeapDone(),
    heaps.HeapBlocks: heaps.HeapListed((), more=False),
}


class HeapRequests:
    """Answers requests about heaps.

    `backing` provides the memory of eager heaps.
    """

    def __init__(self, core: Core, pages: PageDriver, backing: Backing) -> None:
        self._node = core.members.node
        self._call_later = core.loop.call_later
        self._coordinator = core.coordinator
        self._frames = pages.frames
        self._replicator = pages.replicator
        self._backups = HeapBackups(self._replicator, self._make_pool)
        self._pools = self._backups.companies[core.members.node].pools
        self._router = PoolRouter(core.members, core.loop.call_later, self._replicator, self._answer_node)
        self._backing = backing
        #: The heaps to whose pools other nodes may have returned memory.
        self._freed_remotely: set[int] = set()
        core.sessions.on(heaps.OpenHeap, self._open)
        core.sessions.on(heaps.FindHeap, self._open)
        core.sessions.on(heaps.DestroyHeap, partial(relay, core.coordinator, meta.Finished))
        core.sessions.on(heaps.HeapTake, self._take)
        core.sessions.on(heaps.HeapAllocate, self._allocate)
        core.sessions.on(heaps.HeapReturn, self._return)
        core.sessions.on(heaps.HeapImport, self._import)
        core.sessions.on(heaps.HeapTrim, self._trim)
        core.sessions.on(heaps.HeapFigures, self._count)
        core.sessions.on(heaps.HeapCheck, self._check)
        for request in (
            heaps.HeapFree,
            heaps.HeapRetire,
            heaps.HeapGuarded,
            heaps.HeapGrow,
            heaps.HeapUnrequested,
            heaps.HeapFindBlock,
            heaps.HeapBlocks,
            heaps.HeapExport,
        ):
            core.sessions.on(request, self._forward)
        self._pool_handlers: dict[type, PoolHandler] = {
            heaps.HeapFree: lambda pool, body, then: then(pool.free(body.address, body.nbytes, body.place)),
            heaps.HeapRetire: _finishing(lambda pool, body: pool.retire(body.addresses)),
            heaps.HeapGuarded: _finishing(lambda pool, body: pool.debug_blocks.guarded(body.address)),
            heaps.HeapGrow: lambda pool, body, then: then(
                pool.grow_block(body.address, body.nbytes, body.before)
            ),
            heaps.HeapDirectFreed: _finishing(lambda pool, body: pool.count_free(0)),
            heaps.HeapUnrequested: _finishing(self._note_unrequested),
            heaps.HeapFindBlock: lambda pool, body, then: then(pool.find(body.address, body.place)),
            heaps.HeapTrim: lambda pool, body, then: pool.extents.shrink(0, lambda: then(heaps.HeapDone())),
            heaps.HeapFigures: lambda pool, body, then: then(self._count_pool(pool)),
            heaps.HeapCheck: lambda pool, body, then: then(
                heaps.HeapChecked(pool.check(), (), (pool.node,) if pool.inherited else ())
            ),
            heaps.HeapBlocks: lambda pool, body, then: then(pool.list_blocks(body.after)),
            heaps.HeapExport: lambda pool, body, then: then(
                heaps.HeapExported(heaps.fitting_runs(pool.export_runs(body.start, body.end)))
            ),
            heaps.HeapFlush: lambda pool, body, then: self._return_foreign(
                pool, list(pool.caches), lambda refused: then(heaps.HeapDone())
            ),
            heaps.HeapFreeMany: lambda pool, body, then: then(
                heaps.HeapReturned(tuple(pool.return_blocks(body.blocks)))
            ),
        }
        core.members.on_announcement(MetaKind.HEAP_DROP, self._dropped)

    def _pool(self, heap: int) -> NodePool:
        pool = self._pools.get(heap)
        if pool is None:
            raise closed(heap)
        return pool

    # -- opening and destroying --------------------------------------------------------------------------

    def _open(self, session: WorkerSession, number: int, body: heaps.OpenHeap | heaps.FindHeap) -> None:
        found = partial(self._attach, session, number, body)
        relay(self._coordinator, heaps.FoundHeap, session, number, body, found)

    def _attach(
        self,
        session: WorkerSession,
        number: int,
        body: heaps.OpenHeap | heaps.FindHeap,
        found: heaps.FoundHeap,
    ) -> None:
        """Give a worker a cache for a heap, and add the first extent if the heap is eager."""
        if session.closed:
            return
        heap = found.heap
        pool = self._pools.get(heap.number)
        if pool is None:
            pool = self._pools[heap.number] = self._make_pool(heap, self._node)
        if heap.number not in body.cached:  # a signal handler may have interrupted the worker's first attempt
            self._return_to_pools(pool, pool.remove_worker(session.worker), lambda refused: None)
        try:
            cache = pool.open(session.worker)
        except (OSError, MemoryError) as error:
            session.fail(number, Status.LIMIT, shortage(error))
            return
        descriptors = () if cache is None else (cache,)

        def ready(error: DSMError | None) -> None:
            if error is None:
                session.answer(number, heaps.HeapOpened(heap, found.created), descriptors)
            else:
                if descriptors:
                    pool.remove_worker(session.worker)
                session.fail(number, status_of(error), str(error))

        self._backups.when_safe(self._node, heap.number, lambda: None)
        prepare = isinstance(body, heaps.FindHeap) or body.prepare
        if prepare and heap.options.kind == "eager" and heap.options.manager == "pooled":
            pool.extents.prepare(ready)
        else:
            ready(None)

    def _make_pool(self, heap: HeapRecord, company: int) -> NodePool:
        eager = heap.options.kind == "eager"

        def added(region: RegionInfo, then: Callable[[int], None]) -> None:
            if eager:
                self._backing.begin(region.region, then)
            else:
                then(0)

        def check_room(nbytes: int) -> None:
            available = max(0, proc.memory()["MemAvailable"] - self._backing.pending) if eager else nbytes
            if nbytes > available:
                raise LimitError(
                    f"cannot add {show_bytes(nbytes)} to eager heap {heap.options.name!r}: node {self._node} "
                    f'has {show_bytes(available)} of memory available. Allocate less, or use kind="lazy"'
                )

        def ask(question: meta.Question, then: Callable[[meta.Reply], None]) -> None:
            send = partial(self._coordinator.ask, -1, question, then)
            if pool.tracker.active:  # first finish the request, so that its reply is in the same batch
                self._call_later(0, partial(self._backups.when_safe, company, heap.number, send))
            else:
                send()

        extents = HeapExtents(
            heap.options,
            company,
            ask,
            added,
            check_room,
            lambda then: self._router.ask_all(heaps.HeapTrim(heap.number), lambda replies, silent: then()),
        )
        pool = NodePool(heap, company, extents)
        if self._replicator.group_config.replicas:
            pool.start_tracking()
        for frames in self._frames.values() if company != self._node else ():
            options = frames.region.options
            if (options.use, options.heap, options.home) == ("extent", heap.options.name, company):
                extents.add(frames.region, 0)
        return pool

    def _dropped(self, number: int, done: Callable[[], None]) -> None:
        self._backups.drop(number)
        self._freed_remotely.discard(number)
        done()

    # -- memory for a worker -----------------------------------------------------------------------------

    def _answer_safely(self, session: WorkerSession, number: int, heap: int, body: heaps.WorkerReply) -> None:
        if heap in self._freed_remotely and isinstance(body, heaps.HeapTaken | heaps.HeapAllocated):
            body = replace(body, follows_remote_frees=True)
        self._backups.when_safe(self._node, heap, partial(session.answer, number, body))

    def _take(self, session: WorkerSession, number: int, body: heaps.HeapTake) -> None:
        then = partial(self._answer_safely, session, number, body.heap)
        self._pool(body.heap).take(session.worker, body.size_class, body.count, then, _fail(session, number))

    def _allocate(self, session: WorkerSession, number: int, body: heaps.HeapAllocate) -> None:
        then = partial(self._answer_safely, session, number, body.heap)
        self._pool(body.heap).allocate(session.worker, body, then, _fail(session, number))

    def _import(self, session: WorkerSession, number: int, body: heaps.HeapImport) -> None:
        pool, frames = self._pool(body.heap), self._frames.get(body.region)
        options = frames.region.options if frames else None
        expected = "extent", pool.heap.options.name, self._node
        if not frames or not options or (options.use, options.heap, options.home) != expected:
            raise UsageError(f"cannot restore region {body.region}: it is not an extent of this node's pool")
        answer = partial(self._answer_safely, session, number, body.heap, heaps.HeapReturned())
        pool.import_runs(frames.region, body, answer)

    def _return(self, session: WorkerSession, number: int, body: heaps.HeapReturn) -> None:
        pool, worker = self._pool(body.heap), session.worker
        returned = (
            pool.return_batch(worker, body.number, body.addresses) if body.number else heaps.HeapReturned()
        )

        def finish(refused: tuple[int, ...]) -> None:
            self._answer_safely(
                session, number, body.heap, heaps.HeapReturned(returned.refused + refused, returned.gone)
            )

        self._return_foreign(pool, [worker], finish)

    def remove_worker(self, session: WorkerSession) -> None:
        """Return a worker's cached blocks to their pools after the worker has left or died."""
        for pool in list(self._pools.values()):
            self._return_to_pools(pool, pool.remove_worker(session.worker), lambda refused: None)
            self._backups.when_safe(self._node, pool.heap.number, lambda: None)

    # -- blocks of other nodes ---------------------------------------------------------------------------

    def _return_foreign(
        self, pool: NodePool, workers: list[int], then: Callable[[tuple[int, ...]], None]
    ) -> None:
        """Send the remote blocks in these workers' caches back to their pools, then call `then(refused)`."""
        away: dict[int, list[tuple[int, int]]] = {}
        for worker in workers:
            cache = pool.caches.get(worker)
            for node, blocks in (cache.away() if cache is not None else {}).items():
                away.setdefault(node, []).extend(blocks)
        self._return_to_pools(pool, away, then)

    def _return_to_pools(
        self,
        pool: NodePool,
        away: dict[int, list[tuple[int, int]]],
        then: Callable[[tuple[int, ...]], None],
    ) -> None:
        mine = away.pop(self._node, [])
        refused: list[int] = pool.return_blocks(mine) if mine else []
        done = countdown(len(away), lambda: then(tuple(refused)))

        def returned(blocks: int, reply: heaps.NodeReply | None) -> None:
            if isinstance(reply, heaps.HeapReturned):
                refused.extend(reply.refused)
            else:
                pool.lost += blocks
            done()

        for node, blocks in away.items():
            body = heaps.HeapFreeMany(pool.heap.number, tuple(blocks))
            self._router.ask(node, body, partial(returned, len(blocks)))

    # -- requests about the blocks of one pool -----------------------------------------------------------

    def _forward(self, session: WorkerSession, number: int, body: Any) -> None:
        """Pass a request on to the pool that owns the block, here or on another node."""
        pool, pass_on = self._pool(body.heap), partial(self._pass_on, session, number, body)
        if body.node == self._node and not pool.tracker.active:
            self._answer(pool, body, pass_on)
        elif isinstance(body, heaps.HeapBlocks) and not body.patient:
            self._router.ask_briefly(body.node, body, pass_on)
        else:
            self._router.ask(body.node, body, pass_on)

    def _pass_on(self, session: WorkerSession, number: int, body: Any, reply: heaps.NodeReply | None) -> None:
        """Pass a pool's reply on to a worker.  `reply` is None if no reply arrived."""
        if reply is None:
            self._report_no_reply(session, number, body)
        elif isinstance(reply, heaps.HeapRefused):
            session.fail(number, reply.status, reply.message)
        else:
            session.answer(number, control.Done() if isinstance(reply, heaps.HeapDone) else reply)

    def _report_no_reply(self, session: WorkerSession, number: int, body: Any) -> None:
        """Tell a worker that the node with the pool is lost or did not reply in time."""
        if isinstance(body, heaps.HeapFree):
            pool = self._pools.get(body.heap)
            if pool is not None:
                pool.lost += 1
            session.answer(number, heaps.HeapFreed(lost=True))
        elif isinstance(body, heaps.HeapBlocks) and not body.patient:
            why = f"cannot list the blocks of node {body.node}: the node did not answer in time, or is lost"
            session.fail(number, Status.PAGE_TIMEOUT, why)
        else:
            session.fail(number, Status.PAGE_LOST, f"the block is lost, because node {body.node} is lost")

    # -- requests to all nodes ---------------------------------------------------------------------------

    def _trim(self, session: WorkerSession, number: int, body: heaps.HeapTrim) -> None:
        self._pool(body.heap)
        self._router.ask_all(body, lambda replies, silent: session.answer(number, control.Done()))

    def _count(self, session: WorkerSession, number: int, body: heaps.HeapFigures) -> None:
        pool = self._pool(body.heap)

        def counted(replies: dict[int, heaps.NodeReply], silent: tuple[int, ...]) -> None:
            session.answer(number, self._sum(pool, replies, silent))

        # First return all freed blocks to their pools, so that they count as free.
        self._router.ask_all(
            heaps.HeapFlush(body.heap), lambda replies, silent: self._router.ask_all(body, counted)
        )

    def _check(self, session: WorkerSession, number: int, body: heaps.HeapCheck) -> None:
        self._pool(body.heap)
        self._router.ask_all(body, lambda replies, silent: session.answer(number, _checked(replies, silent)))

    def _sum(
        self, pool: NodePool, replies: dict[int, heaps.NodeReply], silent: tuple[int, ...]
    ) -> heaps.HeapCounted:
        """Combine the statistics of all pools with those of the direct blocks, which are counted locally."""
        counted = [reply for _, reply in sorted(replies.items()) if isinstance(reply, heaps.HeapCounted)]
        failed = {node for node, reply in replies.items() if isinstance(reply, heaps.HeapRefused)}
        mine = "block", pool.heap.options.name
        regions = [frames.region for frames in self._frames.values()]
        sizes = [region.size for region in regions if (region.options.use, region.options.heap) == mine]
        pools = tuple(sorted((count for reply in counted for count in reply.pools), key=lambda it: it.node))
        return heaps.HeapCounted(pools, len(sizes), sum(sizes), tuple(sorted(failed.union(silent))))

    # -- this node's pools -------------------------------------------------------------------------------

    def _answer_node(self, request: heaps.PoolRequest, reply: Callable[[heaps.PoolReply], None]) -> None:
        """Answer a request from any node about a pool of this node."""
        body, request_id = request.body, request.request_id
        if isinstance(body, _FOR_ALL_POOLS) and (pools := self._backups.pools_of(body.heap)):
            self._answer_together(pools, body, reply)
            return
        company = self._node if request.company is None else request.company
        led = self._backups.companies.get(company)
        if led is None:
            raise WireError(f"node {self._node} was asked about company {company}, which it does not lead")

        def finish(answer: heaps.NodeReply) -> None:
            if request_id:
                led.remember(request_id, answer)
            self._backups.when_safe(company, body.heap, partial(reply, heaps.PoolReply(answer)))

        if request_id and (earlier := led.earlier_reply(request_id)):
            finish(earlier)
        elif body.heap in led.pools:
            if isinstance(body, _FREEING):
                self._freed_remotely.add(body.heap)
            self._answer(led.pools[body.heap], body, finish)
        else:
            refusal = heaps.HeapRefused(Status.CLOSED, str(closed(body.heap)))
            finish(_REPLIES_WITHOUT_POOL.get(type(body), refusal))

    def _answer_together(
        self, pools: list[NodePool], body: heaps.NodeRequest, reply: Callable[[heaps.PoolReply], None]
    ) -> None:
        answers: list[heaps.NodeReply] = []

        def answered(answer: heaps.NodeReply) -> None:
            answers.append(answer)
            if len(answers) == len(pools):
                reply(heaps.PoolReply(reduce(_merged, answers)))

        for pool in pools:
            self._answer(pool, body, answered)

    def _answer(
        self, pool: NodePool, body: heaps.NodeRequest, then: Callable[[heaps.NodeReply], None]
    ) -> None:
        try:
            self._pool_handlers[type(body)](pool, body, then)
        except DSMError as error:
            if isinstance(error, InternalError):
                logger.error("request about heap %d: %s", body.heap, error, exc_info=True)
            then(heaps.HeapRefused(status_of(error), str(error)))

    def find_block(self, address: int) -> int | None:
        """Return the start of the block in this node's pools that contains an address, or None."""
        pools = (pool for led in self._backups.companies.values() for pool in led.pools.values())
        return next(filter(None, (pool.find_block(address) for pool in pools)), None)

    def pool_counts(self) -> list[tuple[HeapRecord, heaps.PoolCount]]:
        """Return the statistics of every pool that this node serves."""
        companies = self._backups.companies.values()
        return [(pool.heap, pool.count()) for led in companies for pool in led.pools.values()]

    def _count_pool(self, pool: NodePool) -> heaps.HeapCounted:
        self._clean_up(pool)
        return heaps.HeapCounted((pool.count(),))

    # -- the store's `PoolHeaps` -------------------------------------------------------------------------

    def create_heap(self, options: HeapOptions, then: Callable[[int | DSMError], None]) -> None:
        """Create a heap, and call `then` with its number or with the error."""

        def created(reply: Any) -> None:
            failed = isinstance(reply, control.Failed)
            then(error_for(reply.status, reply.message) if failed else reply.heap.number)

        self._coordinator.ask(-1, heaps.OpenHeap(options, ("consistency", "debug")), created)

    def destroy_heap(self, heap: int, done: Callable[[], None] = lambda: None) -> None:
        """Start destroying a heap."""
        self._coordinator.ask(-1, heaps.DestroyHeap(heap), lambda reply: done())

    def free_block(
        self, block: ObjectBlock, done: Callable[[], None] = lambda: None,
        request_id: heaps.PoolRequestId | None = None,
    ) -> None:  # fmt: skip
        """Start freeing a block on whichever node has its pool."""
        answered = countdown(1 + block.direct, done)

        body: heaps.NodeRequest = heaps.HeapFree(block.heap, block.node, block.address, block.nbytes)
        if block.direct:
            self._coordinator.ask(-1, control.DestroyRegion(block.region), answered)
            body = heaps.HeapDirectFreed(block.heap)
        self._router.ask(block.node, body, answered, request_id)

    def managed_bytes(self, name: str) -> int:
        """Return the total size of a heap's regions across all nodes."""
        return sum(each.region.size for each in self._frames.values() if each.region.options.heap == name)

    # -- direct blocks -----------------------------------------------------------------------------------

    def block_created(self, region: RegionInfo, then: Callable[[], None]) -> None:
        """Back a new direct block with memory if its heap is eager, then call `then()`."""
        pool = next((p for p in self._pools.values() if p.heap.options.name == region.options.heap), None)
        if pool is None or pool.heap.options.kind != "eager":
            then()
            return

        def backed(locked: int) -> None:
            pool.locked_blocks[region.region] = locked
            self._clean_up_if_grown(pool, pool.locked_blocks)
            then()

        self._backing.begin(region.region, backed)

    def _note_unrequested(self, pool: NodePool, body: heaps.HeapUnrequested) -> None:
        pool.unrequested[body.region] = max(0, min(body.nbytes, 1 << 62))
        pool.tracker.mark("unrequested", body.region)
        self._clean_up_if_grown(pool, pool.unrequested)

    def _clean_up_if_grown(self, pool: NodePool, table: dict[int, int]) -> None:
        if len(table) % CLEAN_UP_EACH == 0:
            self._clean_up(pool)

    def _clean_up(self, pool: NodePool) -> None:
        """Remove the entries of freed direct blocks, because this node is not notified of each free."""
        for table in (pool.locked_blocks, pool.unrequested):
            for number in [number for number in table if number not in self._frames]:
                del table[number]
                pool.tracker.mark("unrequested", number)


def _finishing(handler: Callable[[NodePool, Any], None]) -> PoolHandler:
    """Return a handler that calls `handler` and then replies with `HeapDone`."""

    def handle(pool: NodePool, body: Any, then: Callable[[heaps.NodeReply], None]) -> None:
        handler(pool, body)
        then(heaps.HeapDone())

    return handle


def _fail(session: WorkerSession, number: int) -> Callable[[DSMError | None], None]:
    """Return a callback that fails the request if it is passed an error, and ignores None."""

    def fail(error: DSMError | None) -> None:
        if error is not None:
            session.fail(number, status_of(error), str(error))

    return fail


def _merged(first: heaps.NodeReply, second: heaps.NodeReply) -> heaps.NodeReply:
    """Combine the replies of two pools."""
    if isinstance(first, heaps.HeapCounted) and isinstance(second, heaps.HeapCounted):
        return heaps.HeapCounted(first.pools + second.pools)
    if isinstance(first, heaps.HeapChecked) and isinstance(second, heaps.HeapChecked):
        return heaps.HeapChecked(
            first.wrong or second.wrong, first.silent, first.inherited + second.inherited
        )
    return second if isinstance(second, heaps.HeapRefused) else first


def _checked(replies: dict[int, heaps.NodeReply], silent: tuple[int, ...]) -> heaps.HeapChecked:
    checked: Any = heaps.HeapChecked("", silent)
    for node, reply in sorted(replies.items()):
        if isinstance(reply, heaps.HeapRefused):
            reply = heaps.HeapChecked(f"node {node} could not verify its pool: {reply.message}")
        checked = _merged(checked, reply)
    assert isinstance(checked, heaps.HeapChecked)
    return checked
