"""The coherence engine of a node.  It gets each event that the manager's wait has not served in C.

The driver (the manager or the simulator) reports what happened: a fault, a message, an acknowledgement, or
the passage of time.  The engine responds with effects, which the driver performs strictly in order.  The
driver performs `Raise` only after the affected frames are complete, and `SendPages` and `Discard` only after
the workers have acknowledged the preceding `Lower`.  The engine has no clock, socket, thread or random
numbers.

The engine passes most events on to the same steps in C that the wait uses.  `Engine._drain` then makes the
decisions that those steps leave to Python.

An impossible state raises `InternalError` with the history of the page.
"""

from collections.abc import Callable, Container, Iterable

from dsm._native import lib
from dsm.base.types import RegionInfo
from dsm.errors import Status
from dsm.protocol.coherence.base import EngineBase, NodeQueries
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.fence import Fence
from dsm.protocol.coherence.messages import TURN_KINDS, Effect, Kind, Message
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.prefetch.predictor import Predictor
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.turns import Turns
from dsm.protocol.coherence.steps import elements
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.coherence.updates.region import UpdateRegion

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
        self.predictor = Predictor(self.steps.native, self.turns.observe)
        #: The driver must set this before it adds a `release` region.
        self.updates: Updates | None = None
        #: Set by `use_backups`.
        self._add_backed_up: Callable[[RegionInfo], AnyRegion]
        self._drop_backed_up: Callable[[int], None] | None = None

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
        if isinstance(region := self.regions[number], SequentialRegion):
            lib.dsm_sequential_add(self.steps.native, region.native)

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region.  Waits end with `CLOSED`, and late messages are ignored."""
        region = self.regions.pop(number, None)
        self.awaited.discard(number)
        self.fence.checked.discard(number)
        if region is not None:
            region.waits.end_if(lambda wait: True, Status.CLOSED)
            region.close()
            self.predictor.forget(number)
            if self._drop_backed_up:
                self._drop_backed_up(number)
            self._drain()

    def awaited_regions(self) -> list[AnyRegion]:
        """Return the regions with pins, or for which a fault, prefetch, pin or rehoming is waiting."""
        regions = self.regions
        self.awaited = {
            number for number in self.awaited if regions[number].pins or regions[number].waits.active
        }
        faulted = {it.region for it in elements(self.steps.native.faults)}
        return [regions[number] for number in sorted(self.awaited | faulted)]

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
        self.steps.native.dead.words[node // 64] |= 1 << node % 64
        if self.updates:
            self.updates.node_lost(node)
        for region in list(self.regions.values()):
            region.node_lost(node)
        self.turns.node_lost(node)
        self._drain()

    def age(self, now: int) -> None:
        """End waits with `PAGE_TIMEOUT` once they have lasted for `timeout_ticks` calls to this method.

        The driver calls it at fixed intervals.  Because the engine counts calls, not seconds, the timeout
        does not run while this node itself is stopped.
        """
        self.now = now
        self.steps.native.ages += 1
        if self.timeout_ticks:
            self.turns.age()
            for region in self.awaited_regions():
                region.waits.expire(self.ages - self.timeout_ticks)
            self._drain()

    # -- this node's workers -----------------------------------------------------------------------------

    def fault(self, region: int, page: int, write: bool, waiter: int, worker: int, ip: int, now: int) -> None:
        """Fetch a page or make it writable for a faulting thread.  Ends with `Wake`."""
        self.now = now
        self.awaited.add(region)
        self.turns.before_fault(region)
        self.regions[region].waits.fault(page, write, waiter, worker, ip)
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
        self.awaited.add(region.number)
        region.waits.begin(page, count, write, waiter, pin)
        self._drain()

    def unpin(self, region: int, page: int, count: int, write: bool, now: int) -> None:
        """End the pin that was made with the same arguments."""
        self.now = now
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
            found.waits.begin(page, count, False, waiter, False)
        self.awaited.add(region)
        self._drain()
        return True

    def cancel(self, waiter: int, now: int) -> bool:
        """End a wait with `CANCELLED`; return False if `waiter` is not waiting."""
        self.now = now
        found = any(
            it.waits.end_if(lambda wait: wait.waiter == waiter, Status.CANCELLED)
            for it in self.awaited_regions()
        )
        self._drain()
        return found

    def worker_gone(self, owns: Callable[[int], bool], worker: int, now: int) -> None:
        """Forget a worker that died or left.

        `owns` returns whether a waiter belongs to that worker.
        """
        self.now = now
        lib.dsm_worker_left(self.steps.native, worker)
        for region in self.awaited_regions():
            region.waits.worker_left(owns)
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
        """Handle a message.  The frames of the `wanted_runs` of DATA must already contain the payload."""
        self.now = now
        self.steps.post(message)
        self._drain()

    def accepts(self, message: Message) -> bool:
        """Return whether the payload of a DATA message may go straight into its frames."""
        region = self.regions.get(message.region)
        return isinstance(region, SequentialRegion) and region.accepts(message)

    def wanted_runs(self, message: Message) -> list[tuple[int, int]]:
        """Return the runs (page, count) of a DATA message that are still wanted."""
        region = self.regions.get(message.region)
        return region.open_runs(message) if isinstance(region, SequentialRegion) else []

    # -- the driver --------------------------------------------------------------------------------------

    def lowered(self, token: int, now: int) -> None:
        """Continue after every worker has acknowledged a `Lower` or `LowerRuns`."""
        self.now = now
        if revocation := lib.dsm_revocation_of(self.steps.native, token):
            self._sequential_region(revocation.asked.region).revoked(revocation)
        elif (region := self._lowering.pop(token, None)) and region.number in self.regions:
            region.lowered(token)
        self._drain()

    def run(self, action: Callable[[], None], now: int) -> None:
        """Run an action of replication, such as the callback of a `WhenSafe`."""
        self.now = now
        action()
        self._drain()

    def tick(self, now: int) -> None:
        """Retry the messages and requests whose delay has passed, and check this node's turn."""
        self.now = now
        self.turns.tick()
        self._drain()

    @property
    def deadline(self) -> int | None:
        """When to call `tick` next, by the driver's clock; None if no retry is scheduled."""
        return min(filter(None, (self.turns.deadline, self.steps.native.deadline)), default=None)

    def read_logs(self) -> None:
        """Read what C has collected about faults.  This may pause regions for a turn."""
        native = self.steps.native
        for it in native.overflows[0 : native.overflow_count]:
            if it.region in self.regions:
                self._sequential_region(it.region).counters[it.counter].carry(it.page, it.count)
        native.overflow_count = 0
        self.predictor.advise()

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
        lines += [
            _shown(m) for m in self.steps.recent() if m.region == region and m.page <= page < m.page + m.count
        ]
        return "\n".join(lines)

    def recent(self) -> list[str]:
        """Return the latest messages to this node, oldest first, for an error report."""
        return [f"region {m.region}{_shown(m)}" for m in self.steps.recent()]

    # -- dispatch ----------------------------------------------------------------------------------------

    def _sequential_region(self, number: int) -> SequentialRegion:
        region = self.regions[number]
        assert isinstance(region, SequentialRegion)
        return region

    def _drain(self) -> None:
        """Let C handle the inbox, and make the decisions that it leaves, until nothing is left to do."""
        self._decide_all()
        self.predictor.read_ahead()
        self.read_logs()
        self._decide_all()

    def _decide_all(self) -> None:
        while decisions := self.steps.advance():
            for message in decisions:
                if message.kind in TURN_KINDS:
                    self.turns.receive(message)
                elif region := self.regions.get(message.region):
                    region.handlers[message.kind](message)


def _shown(m: Message) -> str:
    name = Kind(m.kind).name if m.kind in set(Kind) else f"kind {m.kind}"
    return f"  {name} {m.page}+{m.count} request {m.request} of node {m.node} {m.flags:#x}"
