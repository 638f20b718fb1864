"""Delegates locks, semaphores, events and atomics to C code in the workers or the manager, and reclaims them.

* A cached lock goes into a *cell* of the node control block, where workers acquire and release it
  (``cell.h``).
* The fast path (``fast_sync.c``) gets a *record* of any other object.  At the object's home, that is its
  state (`dsm.protocol.sync.records`).  On other nodes, it lists the calls that are waiting for a reply.

While an object is delegated, Python does not know the owner of its cell, or this node's calls in its record.
So the manager reclaims an object before it uses it (ordering rule 46), and delegates it again before its next
wait.  Deaths, cancellations, timeouts, waits for conditions, loans and memory ordering thus stay in Python.
"""

import errno
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsm._native import check, ffi, lib
from dsm.base.types import SyncObject
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.sync.calls import PendingCalls, SlotCall, Stage
from dsm.manager.sync.ordering import Ordering
from dsm.protocol.sync import records
from dsm.protocol.sync.cached_lock import CachedLocks
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.wire.calls import WAITING

#: Objects whose numbers are equal modulo this compete for one table entry.
PLACES: int = lib.DSM_CELLS
_MAX_CELL_TOKEN = 0xFFFF_FFFF


@dataclass(eq=False, repr=False)
class Delegation:
    """The delegated objects of one node.  It delegates nothing until `start` is called."""

    #: Number of this node.
    _node: int
    #: The objects that workers of this node have opened.
    _objects: Mapping[int, SyncObject]
    #: The Python state: objects with their home here, locks that are lent to this node, and pending calls.
    _home: SyncHome
    _lent: CachedLocks
    _calls: PendingCalls
    #: Memory ordering of this node.
    _ordering: Ordering

    def __post_init__(self) -> None:
        self.is_running = False
        self._path: Any = None
        self._owner = ffi.new("struct dsm_caller *")
        #: Objects that may be delegated.
        self._eligible: dict[int, SyncObject] = {}
        #: Eligible objects that Python has used since the last `delegate`.
        self._used: set[int] = set()
        #: The object that was last delegated to each table entry.
        self._places: dict[int, int] = {}
        #: Locks that have a cell: True if it is open, False if it is busy.
        self._cells: dict[int, bool] = {}
        self._records: dict[int, Any] = {}

    def start(self, node_fd: int) -> Any:
        """Map the node control block and begin to delegate; return the fast path's C state."""
        path = lib.dsm_records_new(node_fd, self._node)
        if not path:
            check(-ffi.errno or -errno.EINVAL, "map the node control block")
        self._path = ffi.gc(path, lib.dsm_records_free)
        self.is_running = True
        return self._path

    def stop(self) -> None:
        """Reclaim all objects permanently."""
        self.reclaim_all()
        self.is_running = False
        self._eligible.clear()
        self._used.clear()

    def add_object(self, info: SyncObject) -> None:
        """Register an object that was created or opened on this node."""
        if info.kind == "condition":
            self.reclaim(info.value)
        elif info.kind in records.KINDS and self.is_running:
            self._eligible[info.object] = info
            if info.kind == "event":  # most events are used only a few times
                self._used.add(info.object)

    def remove_object(self, number: int) -> None:
        """Reclaim a closed or dropped object, and forget it if this node has no further part in it."""
        self._evict(number)
        if number not in self._objects and self._home.state(number) is None:
            self._eligible.pop(number, None)
            self._used.discard(number)
            if self._places.get(number % PLACES) == number:
                del self._places[number % PLACES]

    # -- reclaiming ----------------------------------------------------------------------------------------

    def reclaim(self, number: int) -> None:
        """Bring an object's Python state up to date; it stays valid until the next `delegate`."""
        if number not in self._eligible:
            return
        self._used.add(number)
        if number in self._records:
            self._read_record(number)
        elif self._cells.get(number):
            self._close_cell(number, lib.DSM_CELL_BUSY)
            self._cells[number] = False

    def reclaim_all(self) -> None:
        """Reclaim every object.  Each is delegated again after its next use."""
        for number in [*self._cells, *self._records]:
            self._evict(number)

    def reclaim_timed_calls(self) -> None:
        """Reclaim the objects with calls that can expire.  Call this before `PendingCalls.age` advances."""
        for number, record in list(self._records.items()):
            if record.home != self._node and any(
                it.op not in WAITING for it in records.items(record.waiting)
            ):
                self.reclaim(number)

    def _evict(self, number: int) -> None:
        if number in self._records:
            self._read_record(number)
        elif number in self._cells:
            self._close_cell(number, lib.DSM_CELL_CLOSED)

    def _close_cell(self, number: int, state: int) -> None:
        owner = self._owner
        is_held = lib.dsm_records_swap_cell(self._path, number, state, owner) == lib.DSM_CELL_HELD
        if self._cells.pop(number):
            self._lent[number].resume((owner.worker, owner.a) if is_held else None, owner.since)

    def _read_record(self, number: int) -> None:
        lib.dsm_records_set(self._path, number, ffi.NULL)
        record = self._records.pop(number)
        for it in records.items(record.waiting):
            if it.node == self._node:
                slot, age = it.worker << SLOT_BITS | it.slot, self._calls.age
                self._calls.waiting[it.ticket] = SlotCall(
                    slot, number, it.worker, it.op, it.a, it.b, age, bool(it.is_relaxed), Stage.SENT
                )

    # -- delegating ----------------------------------------------------------------------------------------

    def delegate(self) -> None:
        """Delegate the objects that Python has just used.  Call this before every wait."""
        if self._records and not self._ordering.is_unused:  # ordering rule 48
            for number in list(self._records):
                self._read_record(number)
        while self._used:
            number = self._used.pop()
            if number in self._lent:
                self._open_cell(number)
                continue
            self._evict(number)
            if self._ordering.is_unused:
                self._write_record(number)

    def _take_place(self, number: int) -> None:
        former = self._places.get(number % PLACES, number)
        self._places[number % PLACES] = number
        if former != number:
            self._evict(former)

    def _open_cell(self, number: int) -> None:
        lock = self._lent[number]
        holder = lock.holders.first
        if lock.waiting:  # new threads wait at the cell, so that the queue drains
            state = lib.DSM_CELL_BUSY
        elif (
            not lock.is_plain()
            or self._calls.for_object(number)
            or (self._ordering.updates and not self._ordering.updates.may_acquire)
            or (holder is not None and holder.owner[1] > _MAX_CELL_TOKEN)
        ):
            self._evict(number)
            return
        elif holder is None:
            state = lib.DSM_CELL_FREE
        else:
            state = lib.DSM_CELL_HELD
        self._take_place(number)
        self._owner[0] = records.native_caller(holder)[0] if holder else ()
        lib.dsm_records_swap_cell(self._path, number, state, self._owner)
        self._cells[number] = not lock.waiting

    def _write_record(self, number: int) -> None:
        info, calls = self._eligible[number], self._calls.for_object(number)
        if not all(map(self._may_hand_over, calls.values())):
            return
        if info.home == self._node:
            state = self._home.state(number)  # None until the coordinator has announced the object
            if not isinstance(state, records.RecordState) or self._ordering.times.of(number):
                return
            if not state.prepare():
                return
            record = state.record
        else:
            record = records.new_record(records.KINDS[info.kind])
            for ticket in calls:
                lib.dsm_callers_append(ffi.addressof(record.waiting), [(self._node, ticket)])
        record.number, record.home, record.is_open = number, info.home, number in self._objects
        local = [it for it in records.items(record.waiting) if it.node == self._node]
        if any(it.ticket not in calls for it in local):  # C would answer an ended call in another call's slot
            return
        for it in local:
            call = self._calls.waiting.pop(it.ticket)
            it.worker, it.slot = call.worker, call.waiter % (1 << SLOT_BITS)
            it.op, it.a, it.b, it.is_relaxed = call.op, call.a, call.b, call.relaxed
        self._take_place(number)
        self._records[number] = record
        lib.dsm_records_set(self._path, number, record)

    def _may_hand_over(self, call: SlotCall) -> bool:
        """Whether C can finish a call.  Records keep no ages, so a call stays once its timeout is running."""
        is_aging = call.op not in WAITING and call.began != self._calls.age
        return call.stage is Stage.SENT and not call.cancelled and not is_aging
