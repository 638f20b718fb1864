"""Manages extents: the regions from which a heap's pool on one node allocates blocks.

The pool gets a new extent when it is exhausted, and destroys extents that are empty.
"""

from collections import deque
from collections.abc import Callable, KeysView
from dataclasses import dataclass
from functools import partial

from dsm.base.settings import settings
from dsm.base.types import HeapOptions, RegionInfo, RegionOptions
from dsm.errors import DSMError, LimitError, Status, error_for
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.services.protocol.heaps.pool import Pool

#: Called with None when the pool has grown, or with the error that prevented it.
Grown = Callable[[DSMError | None], None]


@dataclass(eq=False)
class HeapExtents:
    """The extents of a pool.

    Parameters
    ----------
    options
        Options of the heap.
    node
        This node's number.
    ask
        ``ask(question, then)`` asks the coordinator.
    prepare_memory
        ``prepare_memory(region, then)`` prepares a new extent, then calls ``then(locked_bytes)``.
    check_room
        ``check_room(nbytes)`` raises `LimitError` if this node has no memory for an extent.
    trim_others
        ``trim_others(then)`` asks all nodes to destroy their empty extents, so that this pool can grow.

    Attributes
    ----------
    pool
        The pool that allocates in the extents.
    """

    options: HeapOptions
    node: int
    ask: Callable[[meta.Question, Callable[[meta.Reply], None]], None]
    prepare_memory: Callable[[RegionInfo, Callable[[int], None]], None]
    check_room: Callable[[int], None]
    trim_others: Callable[[Callable[[], None]], None]

    def __post_init__(self) -> None:
        self.pool = Pool()
        self.closed = False
        #: Region number -> start address.
        self._extents: dict[int, int] = {}
        #: Start address -> end of the part whose memory has been used.
        self._used_to: dict[int, int] = {}
        #: Region number -> bytes that are locked in memory.
        self.locked: dict[int, int] = {}
        #: Number of extents that are being destroyed, and the callbacks to run when none is left.
        self._leaving = 0
        self._left: list[Callable[[], None]] = []
        #: Requests for an extent, as (needed bytes, callback).  The coordinator is working on the first one.
        self._waiting: deque[tuple[int, Grown]] = deque()

    @property
    def regions(self) -> KeysView[int]:
        """Numbers of the extents."""
        return self._extents.keys()

    def touch(self, address: int) -> bool:
        """Record that a block was allocated; return whether its memory is being used for the first time."""
        start = self.pool.extent_of(address)
        assert start is not None
        fresh = address >= self._used_to[start]
        self._used_to[start] = max(self._used_to[start], address + self.pool.usable_size(address))
        return fresh

    def prepare(self, then: Grown) -> None:
        """Add the first extent, if there is none."""
        if self._extents:
            then(None)
        else:
            self.grow(self.options.page_size, then)

    def grow(self, needed: int, then: Grown) -> None:
        """Add an extent of at least `needed` bytes, then call ``then(None)`` or ``then(error)``."""
        self._waiting.append((needed, then))
        if len(self._waiting) == 1:
            self._ask_extent(max(needed, self.options.min_system_alloc))

    def _ask_extent(self, nbytes: int, trimmed: bool = False) -> None:
        options = self.options
        nbytes = -(-nbytes // options.page_size) * options.page_size
        region = RegionOptions(
            nbytes=nbytes,
            page_size=options.page_size,
            consistency=options.consistency,
            home=self.node,
            use="extent",
            heap=options.name,
            keeps_homes=options.consistency == "release" and not settings.moves_homes,
        )
        try:
            self.check_room(nbytes)
        except LimitError as error:
            self._extent_answered(nbytes, trimmed, control.Failed(Status.LIMIT, str(error)))
            return
        self.ask(control.CreateRegion(region), lambda reply: self._extent_answered(nbytes, trimmed, reply))

    def _extent_answered(self, nbytes: int, trimmed: bool, reply: meta.Reply) -> None:
        if self.closed:
            if isinstance(reply, meta.KnownRegion):
                self.ask(control.DestroyRegion(reply.region.region), lambda _: None)
            return
        if isinstance(reply, meta.KnownRegion):
            self.prepare_memory(reply.region, partial(self.add, reply.region))
            return
        assert isinstance(reply, control.Failed)
        needed, then = self._waiting[0]
        page = self.options.page_size
        needed = -(-needed // page) * page
        if reply.status in (Status.FULL, Status.TOO_LARGE, Status.LIMIT):
            if self.pool.empty_extents():  # empty extents count towards the limit
                self.shrink(0, lambda: self._ask_extent(needed, trimmed))
                return
            if needed < nbytes:
                self._ask_extent(needed, trimmed)
                return
            if reply.status == Status.FULL and not trimmed:
                self.trim_others(lambda: None if self.closed else self._ask_extent(needed, True))
                return
        self._waiting.popleft()
        if self._waiting:
            self._ask_extent(max(self._waiting[0][0], self.options.min_system_alloc))
        then(error_for(reply.status, reply.message))

    def add(self, region: RegionInfo, locked: int) -> None:
        """Start using a region, of which `locked` bytes are locked in memory."""
        if self.closed:
            return
        self.locked[region.region] = locked
        self._extents[region.region] = self._used_to[region.address] = region.address
        self.pool.add_extent(region.address, region.options.nbytes)
        waiting, self._waiting = self._waiting, deque()
        for _, then in waiting:  # callers that need more room call `grow` again
            then(None)

    def add_restored(self, region: RegionInfo, then: Callable[[], None]) -> None:
        """Add a region from a checkpoint unless it is already here.  Its free memory is not zeroed."""

        def prepared(locked: int) -> None:
            self.add(region, locked)
            self._used_to[region.address] = region.address + region.size
            then()

        if region.region in self._extents:
            then()
        else:
            self.prepare_memory(region, prepared)

    def shrink(self, keep: int, then: Callable[[], None] = lambda: None) -> None:
        """Destroy all but `keep` empty extents, then call ``then()``."""
        empty = self.pool.empty_extents()
        self._left.append(then)
        for address in empty[: max(0, len(empty) - keep)]:
            region = next(number for number, start in self._extents.items() if start == address)
            self.pool.remove_extent(address)
            del self._extents[region], self._used_to[address], self.locked[region]
            self._leaving += 1
            self.ask(control.DestroyRegion(region), self._extent_left)
        self._settle()

    def _extent_left(self, reply: meta.Reply) -> None:
        self._leaving -= 1
        self._settle()

    def _settle(self) -> None:
        if not self._leaving:
            left, self._left = self._left, []
            for then in left:
                then()

    def close(self) -> list[Grown]:
        """Close the extents of a destroyed heap; return the callbacks that are waiting for a new one."""
        self.closed = True
        waiting, self._waiting = self._waiting, deque()
        return [then for _, then in waiting]
