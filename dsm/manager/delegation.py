"""Delegates locks to C code in the workers or the manager, and reclaims them.

* A lent lock goes into a *cell* of the node board, where workers acquire and release it (``cell.h``).
* Any other lock goes into a *record* of the short path, which passes it between nodes (``lockpath.c``).

While a lock is delegated, its Python state is stale.  So the manager reclaims a lock before it reads or
changes that state (ordering rule 55).  Before the manager waits again, it delegates the reclaimed locks that
are in a simple state.  Deaths, cancellations, conditions, loans and memory ordering thus stay in Python.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from typing import Any

from dsm._native import check, ffi, lib
from dsm.manager.calls import NO_TICKET, PendingCalls, SlotCall, Stage
from dsm.manager.ordering import Ordering
from dsm.manager.pages import SLOT_BITS
from dsm.sync.home import SyncHome
from dsm.sync.lent import LentLocks
from dsm.sync.lock import PlainLock
from dsm.sync.queue import NO_NODE, Waiter
from dsm.types import SyncObject
from dsm.wire.calls import Op

_ACQUIRE = int(Op.LOCK_ACQUIRE)
#: Locks whose numbers are equal modulo this compete for one table entry.
PLACES: int = lib.dsm_locks_capacity()
_MAX_CELL_TOKEN = 0xFFFF_FFFF


class Delegation:
    """The delegated locks of one node.  It delegates nothing until `start` is called.

    Parameters
    ----------
    node
        Number of this node.
    objects
        The objects that workers of this node have opened.
    home, lent, calls
        The Python state of locks: those with their home here, those lent to this node, and pending calls.
    ordering
        Memory ordering of this node.
    """

    def __init__(
        self,
        node: int,
        objects: Mapping[int, SyncObject],
        home: SyncHome,
        lent: LentLocks,
        calls: PendingCalls,
        ordering: Ordering,
    ) -> None:
        self._node = node
        self._objects = objects
        self._home = home
        self._lent = lent
        self._calls = calls
        self._ordering = ordering
        self.is_running = False
        self._path: Any = None
        self._owner = ffi.new("struct dsm_lock_caller *")
        #: Locks that may be delegated: those without conditions.
        self._eligible: set[int] = set()
        self._with_conditions: set[int] = set()
        #: Eligible locks that Python has used since the last `delegate`.
        self._used: set[int] = set()
        #: The lock that was last delegated to each table entry.
        self._places: dict[int, int] = {}
        #: Locks that have a cell: True if it is open, False if it is busy.
        self._cells: dict[int, bool] = {}
        self._records: dict[int, Any] = {}

    def start(self, node_fd: int) -> Any:
        """Map the node board and begin to delegate; return the short path's C state."""
        path = lib.dsm_locks_new(node_fd, self._node)
        if not path:
            check(-ffi.errno or -errno.EINVAL, "map the node board")
        self._path = ffi.gc(path, lib.dsm_locks_free)
        self.is_running = True
        return self._path

    def stop(self) -> None:
        """Reclaim all locks permanently."""
        self.reclaim_all()
        self.is_running = False
        self._eligible.clear()
        self._used.clear()

    def add_object(self, info: SyncObject) -> None:
        """Register an object that was created or opened on this node."""
        if info.kind == "condition":
            self._evict(info.value)
            self._with_conditions.add(info.value)
            self._eligible.discard(info.value)
            self._used.discard(info.value)
        elif info.kind == "lock" and self.is_running and info.object not in self._with_conditions:
            self._eligible.add(info.object)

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
        """Reclaim every lock.  Each is delegated again after its next use."""
        for number in [*self._cells, *self._records]:
            self._evict(number)

    def _evict(self, number: int) -> None:
        if number in self._records:
            self._read_record(number)
        elif number in self._cells:
            self._close_cell(number, lib.DSM_CELL_CLOSED)

    def _close_cell(self, number: int, state: int) -> None:
        owner = self._owner
        is_held = lib.dsm_locks_swap_cell(self._path, number, state, owner) == lib.DSM_CELL_HELD
        if self._cells.pop(number):
            self._lent.resume(number, (owner.worker, owner.token) if is_held else None, owner.since)

    def _read_record(self, number: int) -> None:
        lib.dsm_locks_set_record(self._path, number, ffi.NULL)
        record = self._records.pop(number)
        waiting = record.waiting[0 : record.count]
        for it in waiting:
            if it.node == self._node:
                slot = it.worker << SLOT_BITS | it.slot
                self._calls.waiting[it.ticket] = SlotCall(
                    slot, number, it.worker, _ACQUIRE, it.token, 0, self._calls.age, stage=Stage.SENT
                )
        if lock := self._home.lock(number):
            owner = _waiter(record.owner) if record.is_held else None
            lock.resume(PlainLock(owner, record.last_node, record.handovers, list(map(_waiter, waiting))))

    # -- delegating ----------------------------------------------------------------------------------------

    def delegate(self) -> None:
        """Delegate the locks that Python has just used.  Call this before every wait."""
        if self._records and not self._ordering.is_unused:  # ordering rule 57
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
        owner, since, waiting, _ = self._lent.state(number)
        if waiting:  # new threads wait at the cell, so that the queue drains
            state = lib.DSM_CELL_BUSY
        elif (
            not self._lent.is_plain(number)
            or self._calls.for_object(number)
            or (owner is not None and owner[1] > _MAX_CELL_TOKEN)
        ):
            self._evict(number)
            return
        elif owner is None:
            state = lib.DSM_CELL_FREE
        else:
            state = lib.DSM_CELL_HELD
        self._take_place(number)
        self._owner[0] = (self._node, 0, owner[0], 0, owner[1], since) if owner else ()
        lib.dsm_locks_swap_cell(self._path, number, state, self._owner)
        self._cells[number] = not waiting

    def _write_record(self, number: int) -> None:
        calls = self._calls.for_object(number)
        if any(it.op != _ACQUIRE or it.stage is not Stage.SENT or it.cancelled for it in calls.values()):
            return
        if lock := self._home.lock(number):
            home, plain = self._node, lock.plain()
        else:
            waiting = [Waiter(self._node, ticket, (it.worker, it.a), 0) for ticket, it in calls.items()]
            home, plain = self._objects[number].home, PlainLock(None, NO_NODE, 0, waiting)
            if home == self._node:  # the coordinator has yet to announce the lock
                return
        if plain is None or len(plain.waiting) > lib.DSM_LOCK_WAITERS:
            return
        if any(it.ticket == NO_TICKET for it in plain.waiting):  # C would reply to it
            return
        slots = {(self._node, ticket): it.waiter % (1 << SLOT_BITS) for ticket, it in calls.items()}
        callers = [_caller(it, slots.get((it.node, it.ticket), 0)) for it in plain.waiting]
        self._take_place(number)
        self._records[number] = record = ffi.new(
            "struct dsm_lock_record *",
            {
                "number": number,
                "home": home,
                "is_open": number in self._objects,
                "is_held": plain.owner is not None,
                "owner": _caller(plain.owner, 0) if plain.owner else (),
                "last_node": plain.last_node,
                "handovers": plain.handovers,
                "count": len(callers),
                "waiting": callers,
            },
        )
        for ticket in calls:
            del self._calls.waiting[ticket]
        lib.dsm_locks_set_record(self._path, number, record)


def _caller(waiter: Waiter, slot: int) -> tuple[int, ...]:
    """Return the fields of a ``struct dsm_lock_caller``."""
    worker, token = waiter.owner
    return waiter.node, waiter.ticket, worker, slot, token, waiter.since


def _waiter(caller: Any) -> Waiter:
    return Waiter(caller.node, caller.ticket, (caller.worker, caller.token), caller.since)
