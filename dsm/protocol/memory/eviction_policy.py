"""Decides which parts of the regions stay in a node's memory.

Regions are divided into *sections*.  Workers can use only *open* sections, and can fill them unobserved, so
these are charged at their full size.  A *closed* section is charged for what it really holds.  When memory
runs low, the budget closes the sections that were opened longest ago.  A fault reopens a section, which is
its second chance.  Sections that stay closed are evicted, the cheapest first.

The budget has no clock and does no I/O.  Its driver calls `step` after every change, and `tick` regularly
while `needs_ticks` is true.  docs/internals/eviction.md explains the design.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection
from enum import IntEnum
from itertools import accumulate
from typing import Protocol

import msgspec

#: A region's number, and the index of a section in it.
type SectionKey = tuple[int, int]

#: Limits on the number of bytes that the budget keeps free, and evicts in one batch.
MIN_BATCH_BYTES, MAX_BATCH_BYTES = 2 << 20, 16 << 20
#: Bytes that a node keeps open even if other nodes must evict pages that they are using.
WORKING_BYTES = 4 << 20
#: Copies are evicted ahead of demand only if that frees this many bytes.
WORTHWHILE_BYTES = 1 << 20
#: Ticks for which a thread keeps the sections of its last fault, so that its instruction can finish.
GUARD_TICKS = 2
#: Ticks after which the budget stops counting on a batch, and turns to other sections.
OVERDUE_TICKS = 50
#: Ticks for which a demand waits although nothing can be evicted.  Holds and brief pins end in this time.
STALLED_TICKS = 40
#: Ticks for which a write waits for another node that is above its limit.
THROTTLED_TICKS = 250


class EvictionCost(IntEnum):
    """What it takes to evict a closed section."""

    CLEAN = 0
    DIRTY = 1
    #: Another node must take over the only copy.
    SOLE = 2
    #: The last attempt failed.
    STUCK = 3


class Demand(msgspec.Struct, eq=False):
    """A request to open sections.  Exactly one of its callbacks runs, unless it is withdrawn."""

    keys: Collection[SectionKey]
    granted: Callable[[], None]
    refused: Callable[[Demand], None]
    waiter: int = -1
    #: Identifies the faulting thread, if there is one.
    thread: tuple[int, int] | None = None
    #: Additional bytes that must be free.
    extra: int = 0
    #: Bytes by which the demand may exceed the limit if nothing can be evicted.
    slack: int = 0
    #: One bit for each node that will have to store what the thread writes.
    receivers: int = 0
    #: For pages that another node offers: True if that node cannot continue otherwise.
    is_urgent: bool = True
    #: Ticks since the wait began, and those of them in which nothing could be evicted.
    age: int = 0
    stalled: int = 0
    #: True if a refusal comes from the store.
    had_room: bool = False


class SectionBatch(msgspec.Struct, eq=False):
    """Sections that are being closed (`cost` is None) or evicted.  A section leaves when it is reopened."""

    cost: EvictionCost | None
    keys: set[SectionKey] = set()
    age: int = 0
    #: Set by the store: the sections that another node has declined, and whether all work is done.
    declined: set[SectionKey] = set()
    is_complete: bool = False


class SectionStore(Protocol):
    """The memory that a `Budget` controls."""

    def size(self, key: SectionKey) -> int:
        """Return the size of a section in bytes."""

    def measure(self, key: SectionKey, was_evicted: bool) -> tuple[int, EvictionCost]:
        """Return the bytes that a closed section holds or is about to receive, and its eviction cost."""

    def pinned(self) -> set[SectionKey]:
        """Return the sections that must stay open."""

    def can_move(self, is_urgent: bool) -> bool:
        """Return whether another node may have room."""

    def open(self, key: SectionKey) -> bool:
        """Let workers use a section; return False if the disk has no space for it."""

    def close(self, batch: SectionBatch) -> None:
        """Unmap sections from all workers, then call `Budget.finished`."""

    def evict(self, batch: SectionBatch, is_urgent: bool) -> None:
        """Free as much of these sections as possible, then call `Budget.finished`."""


class Budget:
    """The memory of one node.

    Parameters
    ----------
    store
        Carries out the decisions.
    limit
        Number of bytes up to which demands are granted.
    timeout_ticks
        Number of ticks after which a demand is refused even though evictions are in flight; None: never.
    """

    def __init__(self, store: SectionStore, limit: int, timeout_ticks: int | None) -> None:
        self._store = store
        self._timeout_ticks = timeout_ticks
        #: Eviction aims at `target`, which is at most `limit`.
        self.limit = self.target = limit
        #: The sum of `charges`, plus the overhead.
        self.used = self._overhead = 0
        #: Each of these sections is in exactly one of `opened`, `_closed` and `_batch_of`.
        self.charges: dict[SectionKey, int] = {}
        #: Oldest first.
        self.opened: OrderedDict[SectionKey, None] = OrderedDict()
        self._open_bytes = 0
        self._closed: list[OrderedDict[SectionKey, None]] = [OrderedDict() for _ in EvictionCost]
        self._batch_of: dict[SectionKey, SectionBatch] = {}
        self.batches: list[SectionBatch] = []
        #: The demands of this node's workers, and those for pages that other nodes offer.
        self.demands: list[Demand] = []
        self.incoming_offers: list[Demand] = []
        #: Number of accepted offers in flight.  Their sections may be sparse, and leave room once closed.
        self.arriving = 0
        #: One bit for each other node that is above its limit.
        self.overfull = 0
        #: Thread -> the tick at which its guard ends, and the sections that stay open until then.
        self._guards: dict[tuple[int, int], tuple[int, Collection[SectionKey]]] = {}
        self._ticks = self._futile_ticks = 0
        #: True from an increase in use until there is enough room or nothing to evict.
        self._has_grown = False
        #: True if sections were closed since the last eviction began.
        self._has_closed = False
        #: True if another node declined part of the last offer.
        self._was_declined = False
        #: True if the last `step` needed memory, but had nothing to evict or wait for.
        self._is_exhausted = False

    @property
    def batch_bytes(self) -> int:
        """The memory to keep free ahead of demand."""
        return min(max(self.target // 8, MIN_BATCH_BYTES), MAX_BATCH_BYTES)

    @property
    def is_tight(self) -> bool:
        """True if even faults on open sections must queue, because they can cause twins and read-ahead."""
        return self.used > self.limit or bool(self.demands)

    @property
    def needs_ticks(self) -> bool:
        """True while anything can time out or should be retried."""
        return (
            bool(self.demands or self.incoming_offers or self.batches or self._guards)
            or self.used > self.limit
        )

    # -- accounting --------------------------------------------------------------------------------------

    def resize(self, limit: int, target: int) -> None:
        """Set the limit and the target."""
        self._has_grown |= target < self.target
        self.limit, self.target = limit, target

    def set_overhead(self, nbytes: int) -> None:
        """Set the memory that belongs to no section."""
        self._has_grown |= nbytes > self._overhead
        self.used += nbytes - self._overhead
        self._overhead = nbytes

    def _charge(self, key: SectionKey, nbytes: int) -> None:
        change = nbytes - self.charges.get(key, 0)
        self.charges[key] = nbytes
        self.used += change
        self._has_grown |= change > 0

    def changed(self, key: SectionKey) -> None:
        """Measure a closed section again, because pages have arrived in it or left it."""
        if key not in self.opened and key not in self._batch_of:
            self._file(key, *self._store.measure(key, False))

    def finished(self, batch: SectionBatch) -> None:
        """Measure the sections of a complete batch (ordering rule 57)."""
        self.batches.remove(batch)
        before = self.used
        for key in sorted(batch.keys):
            nbytes, cost = self._store.measure(key, batch.cost is not None)
            if batch.cost is not None:
                has_failed = batch.cost == EvictionCost.SOLE and key not in batch.declined
                cost = EvictionCost.STUCK if has_failed else EvictionCost.SOLE
            self._file(key, nbytes, cost)
        if batch.cost == EvictionCost.SOLE:
            self._was_declined = bool(batch.declined)
        if batch.cost == EvictionCost.SOLE and self.used < before:  # slow progress is not a stall
            for demand in self.demands:
                demand.stalled = 0

    def forget(self, region: int) -> None:
        """Forget the sections of a region.  Demands for them no longer need any memory."""
        for key in [key for key in self.charges if key[0] == region]:
            self._file(key, 0, EvictionCost.CLEAN)
        for demand in (*self.demands, *self.incoming_offers):
            if any(key[0] == region for key in demand.keys):
                demand.keys = [key for key in demand.keys if key[0] != region]
                demand.extra = demand.receivers = 0

    def _file(self, key: SectionKey, nbytes: int, cost: EvictionCost) -> None:
        self._unlink(key)
        self._charge(key, nbytes)
        if nbytes:
            self._closed[cost][key] = None
        else:
            del self.charges[key]

    def _unlink(self, key: SectionKey) -> None:
        if key in self.opened:
            del self.opened[key]
            self._open_bytes -= self.charges[key]
        elif key in self._batch_of:
            self._batch_of.pop(key).keys.remove(key)
        else:
            for queue in self._closed:
                queue.pop(key, None)

    # -- admission ---------------------------------------------------------------------------------------

    def need(self, keys: Collection[SectionKey]) -> int:
        """Return by how many bytes opening these sections increases `used`."""
        size, charges = self._store.size, self.charges
        return sum(size(key) - charges.get(key, 0) for key in keys if key not in self.opened)

    def open(self, keys: Collection[SectionKey]) -> bool:
        """Open sections regardless of the limit; return False if the store refuses."""
        for key in keys:
            if key not in self.opened:
                if not self._store.open(key):
                    return False
                self._unlink(key)
                self._charge(key, self._store.size(key))
                self.opened[key] = None
                self._open_bytes += self.charges[key]
        return True

    def try_open(self, keys: Collection[SectionKey], slack: int = 0) -> bool:
        """Open sections that no thread is waiting for, unless that exceeds the limit by more than `slack`."""
        return self.used + self.need(keys) <= self.limit + slack and self.open(keys)

    def request(self, demand: Demand) -> None:
        """Grant a worker's demand as soon as there is room."""
        if demand.thread is not None:
            self._guards.pop(demand.thread, None)  # waiting threads must not block each other
        if self.demands or demand.receivers & self.overfull or self._lack(demand) > 0:
            self.demands.append(demand)
        else:
            self._grant(demand)

    def guarded(self, thread: tuple[int, int], key: SectionKey) -> Collection[SectionKey]:
        """Return the sections that a thread has just been granted together with `key`."""
        keys = self._guards.get(thread, (0, ()))[1]
        return [each for each in keys if each in self.opened] if key in keys else ()

    def withdraw(self, owns: Callable[[int], bool]) -> bool:
        """Remove the demands whose waiters `owns` selects; return whether there were any."""
        before = len(self.demands)
        self.demands = [demand for demand in self.demands if not owns(demand.waiter)]
        return len(self.demands) < before

    def _lack(self, demand: Demand) -> int:
        room = self.limit if demand.is_urgent else self.target - self.batch_bytes
        return self.used + self.need(demand.keys) + demand.extra - room

    def _first(self) -> Demand | None:
        return next((demand for demand in self.demands if not demand.receivers & self.overfull), None)

    def _grant(self, demand: Demand) -> None:
        demand.had_room = True
        if not self.open(demand.keys):
            demand.refused(demand)
            return
        if demand.thread is not None:
            self._guards[demand.thread] = self._ticks + GUARD_TICKS, demand.keys
        demand.granted()

    def _admit(self) -> None:
        while (first := self._first()) and self._lack(first) <= 0:
            self.demands.remove(first)
            self._futile_ticks = 0
            for demand in self.demands:
                demand.stalled = 0
            self._grant(first)
        while not first and self.incoming_offers and self._lack(self.incoming_offers[0]) <= 0:
            offer = self.incoming_offers.pop(0)
            idle = [key for key in offer.keys if key not in self.opened]
            self._grant(offer)
            for key in idle:  # no worker is using them, so they are closed first
                if key in self.opened:
                    self.opened.move_to_end(key, last=False)

    def _overtake(self) -> None:
        """Serve the demands that need no eviction, so that resident pages stay usable."""
        for demand in list(self.demands):
            fits = self._lack(demand) <= demand.slack or not self.need(demand.keys) + demand.extra
            if fits and not demand.receivers & self.overfull:
                self.demands.remove(demand)
                self._grant(demand)

    # -- eviction ----------------------------------------------------------------------------------------

    def step(self) -> None:
        """Grant the demands that fit, and start the next batch if memory is short."""
        self._admit()
        self._is_exhausted = False
        first = self._first()
        own = missing = self._lack(first) if first else self.used - self.limit
        is_urgent = missing > 0
        if self._has_grown:
            own = max(own, self.used + self.batch_bytes - self.target)
        lack = max(own, self._lack(self.incoming_offers[0])) if self.incoming_offers else own
        if lack <= 0:
            self._has_grown = self._has_closed = False
            return
        active = [batch.cost for batch in self.batches if batch.age < OVERDUE_TICKS]
        if any(cost != EvictionCost.SOLE for cost in active):
            return
        amount = min(lack, 4 * MAX_BATCH_BYTES) + self.batch_bytes
        # Idle last copies must not squeeze out the pages that are in use.
        floor = self.target // 4
        if not self._has_closed and not active:
            factor = 2 if self._open_bytes > self.target - floor else 1
            if self._close(factor * amount, floor):
                return
        for cost in (EvictionCost.CLEAN, EvictionCost.DIRTY):
            if (is_urgent or self.incoming_offers or self._is_worthwhile(cost)) and self._evict(cost, amount):
                return
        if not active and own > 0 and self._move(amount, missing):
            return
        if self.incoming_offers or not active:
            is_needed = is_urgent or any(offer.is_urgent for offer in self.incoming_offers)
            if self._close(amount, 0 if is_needed else floor):
                return
        if first or not self.arriving:
            self._refuse_offers()
        if not active:
            self._has_grown = False
            self._is_exhausted = is_urgent
            self._overtake()

    def close(self, keys: Collection[SectionKey]) -> None:
        """Close these open sections, except those that must stay open."""
        if batch := self._gather(None, keys, self._open_bytes):
            self._store.close(batch)

    def _is_worthwhile(self, cost: EvictionCost) -> bool:
        """Return whether the closed sections with this cost add up to `WORTHWHILE_BYTES`.

        Evicting less would drop the pages of a strided read-ahead as fast as they arrive.
        """
        totals = accumulate(self.charges[key] for key in self._closed[cost])
        return any(total >= WORTHWHILE_BYTES for total in totals)

    def _move(self, amount: int, missing: int) -> bool:
        """Offer last copies, or shrink the working set if other nodes are as full; return whether it began.

        An urgent offer displaces pages that the receiver is using.  Unless such offers are small and the last
        resort, the receiver sends as much back.
        """
        may_ask = missing <= 0 or not self._was_declined  # a waiting thread must not try every node in turn
        if may_ask and self._store.can_move(False) and self._evict(EvictionCost.SOLE, amount):
            return True
        if missing <= 0:
            return False
        least = min(self.batch_bytes, WORKING_BYTES)
        amount = min(amount, missing + least)
        if self._close(amount, least):
            return True
        return self._store.can_move(True) and self._evict(EvictionCost.SOLE, amount, True)

    def _refuse_offers(self) -> None:
        """Offers never wait for this node's own offers, which may be waiting for them (ordering rule 58)."""
        offers, self.incoming_offers = self.incoming_offers, []
        for offer in offers:
            offer.refused(offer)

    def _kept(self) -> set[SectionKey]:
        first = self._first()
        guarded = (keys for _, keys in self._guards.values())
        return self._store.pinned().union(first.keys if first else (), *guarded)

    def _close(self, amount: int, floor: int) -> bool:
        batch = self._gather(None, self.opened, min(amount, self._open_bytes - floor))
        if batch:
            self._has_closed = True
            self._store.close(batch)
        return batch is not None

    def _evict(self, cost: EvictionCost, amount: int, is_urgent: bool = False) -> bool:
        batch = self._gather(cost, self._closed[cost], amount)
        if batch:
            self._has_closed = False
            self._store.evict(batch, is_urgent)
        return batch is not None

    def _gather(
        self, cost: EvictionCost | None, queue: Collection[SectionKey], amount: int
    ) -> SectionBatch | None:
        """Move the oldest sections of a queue into a new batch."""
        if not queue or amount <= 0:
            return None
        batch, kept = SectionBatch(cost), self._kept()
        for key in queue:
            if key not in kept:
                batch.keys.add(key)
                amount -= self.charges[key]
                if amount <= 0:
                    break
        if not batch.keys:
            return None
        for key in batch.keys:
            self._unlink(key)
            self._batch_of[key] = batch
        self.batches.append(batch)
        return batch

    # -- time --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """End guards, retry failed evictions, and refuse the demands that have waited for too long."""
        self._ticks += 1
        self._guards = {thread: guard for thread, guard in self._guards.items() if guard[0] > self._ticks}
        for batch in self.batches:
            batch.age += 1
        is_stalled = self._is_exhausted and not any(batch.keys for batch in self.batches)
        for demand in list(self.demands):
            demand.age += 1
            if demand.receivers & self.overfull:
                is_over = demand.age >= THROTTLED_TICKS
            else:
                demand.stalled += is_stalled
                is_late = self._timeout_ticks is not None and demand.age >= self._timeout_ticks
                is_over = demand.stalled >= STALLED_TICKS or is_late
            if is_over:
                self.demands.remove(demand)
                self._futile_ticks = 0
                demand.refused(demand)
        if self._is_exhausted:
            self._futile_ticks += 1
            if self._futile_ticks.bit_count() == 1 or self._futile_ticks % 32 == 0:
                self._retry()

    def _retry(self) -> None:
        for key in [*self._closed[EvictionCost.SOLE], *self._closed[EvictionCost.STUCK]]:
            self.changed(key)


class FaultCycles:
    """Recognizes instructions that need several sections together, and keep losing one to get another."""

    #: A string instruction has two operands, each of which can span two sections.
    _SPAN = 4
    _MAX_THREADS = 4096

    def __init__(self) -> None:
        #: Thread -> its instruction, and the pages on which it found a closed section, oldest first.
        self._recent: dict[tuple[int, int], tuple[int, list[tuple[SectionKey, int]]]] = {}

    def sections(self, thread: tuple[int, int], ip: int, key: SectionKey, page: int) -> set[SectionKey]:
        """Record a fault on a closed section, and return the sections to open together."""
        if len(self._recent) > self._MAX_THREADS:
            self._recent.clear()
        last_ip, faults = self._recent.get(thread, (ip, []))
        fault = key, page
        if last_ip != ip:
            faults = []
        cycle = faults[faults.index(fault) :] if fault in faults else [fault]
        self._recent[thread] = ip, [*faults[-3 * self._SPAN :], fault]
        return {each for each, _ in cycle} if len(set(cycle)) <= self._SPAN else {key}
