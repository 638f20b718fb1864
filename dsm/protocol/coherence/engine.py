"""The coherence engine of a node.  It gets each event that the fast path in C leaves to Python.

The driver (the manager or the simulator) reports what happened: a fault, a message, an acknowledgement, or
the passage of time.  The engine responds with effects, which the driver performs strictly in order.  The
driver performs `Raise` only after the affected frames are complete, and `SendPages` and `Discard` only after
the workers have acknowledged the preceding `Lower`.  The engine has no clock, socket, thread or random
numbers.

A read fault takes this path: `Engine.fault` → `requester` → (`GET` to the directory node) `Engine.message` →
`serving` → (`DATA` to this node) `Engine.received` → `requester`.

An impossible state raises `InternalError` with the history of the page.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable

from dsm.base.types import RegionInfo
from dsm.errors import InternalError, Status
from dsm.protocol.coherence.base import EngineBase, NodeQueries, RegionBase
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.fence import Fence
from dsm.protocol.coherence.messages import TURN_KINDS, Effect, Kind, Message
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.turns import Turns
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.coherence.updates.region import UpdateRegion

#: Number of messages to keep for the history of a page.  A longer history would not fit in the CPU cache.
_HISTORY_LENGTH = 64

#: A region of any consistency model; a `BoundedRegion` is a `SequentialRegion`.
type AnyRegion = SequentialRegion | UpdateRegion


class Engine(EngineBase):
    """Keeps the pages of all regions on one node coherent.

    Parameters
    ----------
    node
        This node's number, below `MAX_NODES`.
    timeout_ticks
        Number of calls to `age` after which a wait for a page times out; None: never.
    queries
        Provided by the driver.
    sync_count
        The control block's count of synchronization calls.  By default, the engine keeps its own count.
    """

    def __init__(
        self,
        node: int,
        timeout_ticks: int | None = None,
        queries: NodeQueries | None = None,
        sync_count: memoryview | None = None,
    ) -> None:
        super().__init__(node, queries or NodeQueries(), sync_count or memoryview(bytearray(4)).cast("I"))
        self.timeout_ticks = timeout_ticks
        self.regions: dict[int, AnyRegion] = {}
        self.fence = Fence(self)
        self.turns = Turns(self, self.regions)
        #: The driver must set this before it adds a `release` region.
        self.updates: Updates | None = None
        #: Set by `use_backups`.
        self._add_backed_up: Callable[[RegionInfo], AnyRegion]
        self._drop_backed_up: Callable[[int], None] | None = None
        self._recent: deque[Message] = deque(maxlen=_HISTORY_LENGTH)

    # -- regions -----------------------------------------------------------------------------------------

    def use_backups(self, add: Callable[[RegionInfo], AnyRegion], drop: Callable[[int], None]) -> None:
        """Let `add` create the regions that have replicas.

        Call this before adding such a region.  `drop` is called with the number of every destroyed region.
        """
        self._add_backed_up, self._drop_backed_up = add, drop

    def enable_race_check(self) -> None:
        """Make every change to a `release` page show in a diff.  Call this before adding regions."""
        self.checks_races = True

    def require_updates(self) -> Updates:
        """Return the state of the update protocol."""
        assert self.updates is not None
        return self.updates

    def add_region(self, info: RegionInfo) -> None:
        """Start managing the pages of a region."""
        number = info.region
        if self.checks_races and info.options.consistency == "release":
            self.fence.checked.add(number)
        if info.options.replicas:
            self.regions[number] = self._add_backed_up(info)
        elif info.options.consistency == "release":
            self.regions[number] = UpdateRegion(self, info, self.require_updates())
        elif info.options.consistency == "bounded":
            self.regions[number] = BoundedRegion(self, info)
        else:
            self.regions[number] = SequentialRegion(self, info)

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region.  Waits end with `CLOSED`, and late messages are ignored."""
        region = self.regions.pop(number, None)
        self.held_back.discard(number)
        self.changed.discard(number)
        self.awaited.discard(number)
        self.fence.checked.discard(number)
        if region is not None:
            region.requester.end_all(Status.CLOSED)
            if isinstance(region, UpdateRegion):
                region.close()
            if self._drop_backed_up:
                self._drop_backed_up(number)
            self._drain()

    def awaited_regions(self) -> list[AnyRegion]:
        """Return the regions with pins, or for which a fault, prefetch, pin or rehoming is waiting."""
        regions = [self.regions[number] for number in sorted(self.awaited)]
        regions = [region for region in regions if region.pins or region.requester.has_waits]
        self.awaited = {region.number for region in regions}
        return regions

    def set_nodes(self, nodes: Iterable[int]) -> None:
        """Adopt the members of a new epoch."""
        self.nodes = tuple(nodes)

    def node_lost(self, node: int, now: int) -> None:
        """Recover from the death of a node.  The cluster has declared it dead, so it sends no more messages.

        Pages that are present on this node stay readable.  A wait ends with `PAGE_LOST` if the page's
        directory node died, or if its only copy was lost.
        """
        if node in self.dead:
            return
        self.now = now
        self.dead.add(node)
        self.changed.update(self.regions)
        if self.updates:
            self.updates.node_lost(node)
        for number in list(self.regions):
            self.regions[number].node_lost(node)
            self._drain()
        self.turns.node_lost(node)
        self._drain()

    def age(self, now: int) -> None:
        """End waits with `PAGE_TIMEOUT` once they have lasted for `timeout_ticks` calls to this method.

        The driver calls it at fixed intervals.  Because the engine counts calls, not seconds, the timeout
        does not run while this node itself is stopped.
        """
        self.now = now
        self.ages += 1
        if self.timeout_ticks:
            self.turns.age()
            for region in self.awaited_regions():
                region.requester.expire_waits(self.ages - self.timeout_ticks)
            self._drain()

    # -- this node's workers -----------------------------------------------------------------------------

    def fault(self, region: int, page: int, write: bool, waiter: int, worker: int, ip: int, now: int) -> None:
        """Fetch a page or make it writable for a faulting thread.  Ends with `Wake`."""
        self.now = now
        self.changed.add(region)
        self.awaited.add(region)
        found, turns = self.regions[region], self.turns
        if found.is_claiming:
            found.claim_around(page, 1)
        turns.before_fault(region)
        last_request = self.last_request
        found.requester.fault(page, write, waiter, worker, ip)
        if self.last_request != last_request:  # the fault has requested its page
            turns.observe(found, page, write, worker, now)
        self._drain()

    def prefetch(self, region: int, page: int, count: int, write: bool, waiter: int, now: int) -> None:
        """Fetch pages.  Ends with `Wake` once each has arrived, even if some have since been revoked."""
        self.now = now
        self._begin_bulk(self.regions[region], page, count, write, waiter, False)

    def pin(self, region: int, page: int, count: int, write: bool, waiter: int, now: int) -> None:
        """Fetch pages and hold them until `unpin`.  `Wake` follows once all are present."""
        self.now = now
        self._begin_bulk(self.regions[region], page, count, write, waiter, True)

    def _begin_bulk(
        self, region: AnyRegion, page: int, count: int, write: bool, waiter: int, pin: bool
    ) -> None:
        self.changed.add(region.number)
        self.awaited.add(region.number)
        if region.is_claiming:
            region.claim_around(page, count)
        region.requester.bulks.begin(page, count, write, waiter, pin)
        self._drain()

    def unpin(self, region: int, page: int, count: int, write: bool, now: int) -> None:
        """End the pin that was made with the same arguments."""
        self.now = now
        self.changed.add(region)
        self.regions[region].unpin(page, count, write)
        self._drain()

    def rehome(self, region: int, page: int, count: int, waiter: int, now: int, write: bool = True) -> bool:
        """Make this node the owner of `release` pages and, with `write`, make the pages writable.

        Ends with `Wake`.  Returns False if the region has another consistency.
        """
        self.now = now
        found = self.regions[region]
        if not isinstance(found, UpdateRegion):
            return False
        if write:
            found.rehome(page, count, waiter)
        else:  # the next owner need only subscribe
            found.requester.begin(page, count, False, waiter, False)
        self.changed.add(region)
        self.awaited.add(region)
        self._drain()
        return True

    def cancel(self, waiter: int, now: int) -> bool:
        """End a wait with `CANCELLED`; return False if `waiter` is not waiting."""
        self.now = now
        found = any(region.requester.cancel(waiter) for region in self.awaited_regions())
        self._drain()
        return found

    def worker_gone(self, owns: Callable[[int], bool], worker: int, now: int) -> None:
        """Forget a worker that died or left.

        `owns` returns whether a waiter belongs to that worker.
        """
        self.now = now
        self.hold.forget(owns, now)
        for region in self.regions.values():
            region.requester.worker_left(owns, worker)
            region.resume()
        self._drain()

    # -- eviction ----------------------------------------------------------------------------------------

    def limit_memory(self, has_room: Callable[[int, int, int, bool], bool], regions: Container[int]) -> None:
        """Ask `has_room` before reading ahead.  The caller keeps the gated `regions` up to date."""
        self.has_room, self.is_gated = has_room, regions.__contains__

    def evict(self, region: int, page: int, count: int, ticket: int, now: int) -> None:
        """Drop the copies in a range that other nodes also have, except pinned, held and in-flight ones.

        Ends with `Evicted`, unless the region is destroyed in the meantime.
        """
        self.now = now
        self.changed.add(region)
        self.regions[region].evict(page, count, ticket)
        self._drain()

    def sole_runs(self, region: int, page: int, count: int, now: int) -> list[tuple[int, int]]:
        """Return the idle runs (page, count) that another node must `take_over` if `evict` has left them."""
        self.now = now
        return self.regions[region].sole_runs(page, count)

    def take_over(self, region: int, page: int, count: int, waiter: int, now: int) -> None:
        """Become the owner of pages for which another node has no room.  Ends with `Wake`."""
        if not self.rehome(region, page, count, waiter, now, write=False):
            self.prefetch(region, page, count, True, waiter, now)

    # -- other nodes -------------------------------------------------------------------------------------

    def message(self, message: Message, now: int) -> None:
        """Handle a message of any kind that has no payload."""
        self.now = now
        self.inbox.append(message)
        self._drain()

    def accepts(self, message: Message) -> bool:
        """Return whether all pages of a DATA message are wanted and may be written to their frames."""
        return self.wanted_runs(message) == [(message.page, message.count)]

    def wanted_runs(self, message: Message) -> list[tuple[int, int]]:
        """Return the runs (page, count) of a DATA message that are still wanted."""
        region = self.regions.get(message.region)
        return (
            [] if region is None or isinstance(region, UpdateRegion) else region.requester.live_runs(message)
        )

    def received(self, message: Message, now: int) -> None:
        """Install the `wanted_runs` of a DATA message.  Their frames must already contain the payload."""
        self.now = now
        region = self.regions.get(message.region)
        if region is not None and not isinstance(region, UpdateRegion):
            self.changed.add(region.number)
            region.requester.install(message)
            self._drain()

    # -- the driver --------------------------------------------------------------------------------------

    def lowered(self, token: int, now: int) -> None:
        """Continue after every worker has acknowledged a `Lower` or `LowerRuns`."""
        self.now = now
        region = self._lowering.pop(token, None)
        if region is not None and region.number in self.regions:
            self.changed.add(region.number)
            region.lowered(token)
            self._drain()

    def run(self, action: Callable[[], None], now: int) -> None:
        """Run an action of replication, such as the callback of a `WhenSafe`."""
        self.now = now
        action()
        self._drain()

    def recheck_soon(self) -> None:
        """Schedule an early retry of delayed revocations, because a thread has just received its page."""
        for number in self.held_back:
            self.regions[number].recheck_soon()

    def tick(self, now: int) -> None:
        """Retry the revocations whose delay has passed, and check this node's turn."""
        self.now = now
        self.turns.tick()
        for number in list(self.held_back):
            self.regions[number].resume()
        self._drain()

    @property
    def deadline(self) -> int | None:
        """When to call `tick` next, by the driver's clock; None if no retry is scheduled."""
        if not self.held_back:
            return self.turns.deadline
        deadlines = [self.turns.deadline, *(self.regions[number].deadline for number in self.held_back)]
        return min((deadline for deadline in deadlines if deadline is not None), default=None)

    def take(self) -> list[Effect]:
        """Remove and return the pending effects."""
        effects = self.effects.copy()
        self.effects.clear()
        return effects

    # -- reports -----------------------------------------------------------------------------------------

    @property
    def sequential(self) -> dict[int, SequentialRegion]:
        """The regions that have a directory and holders."""
        return {number: r for number, r in self.regions.items() if isinstance(r, SequentialRegion)}

    def rows(self, region: int, page: int, count: int, now: int) -> Rows:
        """Return what this node knows about these pages, for the page table that users see."""
        self.now = now
        return self.regions[region].rows(page, count)

    def history(self, region: int, page: int) -> str:
        """Return the state of a page and the latest messages about it, for an error report."""
        lines = []
        if region in self.regions:
            lines.append(f"node {self.node}, region {region}: {self.regions[region].describe(page)}")
        lines += [_shown(m) for m in self._recent if m.region == region and m.page <= page < m.page + m.count]
        return "\n".join(lines)

    def recent(self) -> list[str]:
        """Return the latest messages to this node, oldest first, for an error report."""
        return [f"region {m.region}{_shown(m)}" for m in self._recent]

    # -- dispatch ----------------------------------------------------------------------------------------

    def _drain(self) -> None:
        """Handle messages between roles of this node, and resume regions, until nothing is left to do."""
        inbox = self.inbox
        regions = self.regions
        recent = self._recent.append
        while inbox or self._to_resume:
            if not inbox:
                resumed: RegionBase = self._to_resume.pop(0)
                if resumed.number in regions:
                    resumed.resume()
                continue
            message = inbox.popleft()
            region = regions.get(message.region)
            if region is None:
                if message.kind in TURN_KINDS:
                    self.turns.receive(message)
                continue
            self.changed.add(region.number)
            recent(message)
            handler = region.handlers.get(message.kind)
            try:
                if handler is None:
                    text = f"cannot handle a message of kind {message.kind} without its payload"
                    raise region.error(message.page, text)
                handler(message)
            except InternalError:
                inbox.clear()
                self._to_resume.clear()
                raise


def _shown(m: Message) -> str:
    name = Kind(m.kind).name if m.kind in set(Kind) else f"kind {m.kind}"
    return f"  {name} {m.page}+{m.count} request {m.request} of node {m.node} {m.flags:#x}"
