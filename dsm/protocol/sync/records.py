"""Atomics, events, semaphores and the base of locks.  Their state is a *record* of ``records.c``.

An atomic is a 64-bit integer.  It is linearizable because its home executes one operation at a time.

The units of an *unbounded* semaphore do not belong to threads, so any thread may add some.  Units that a
worker had taken when it died are lost, because the home cannot know whether the worker had used them.  Each
unit of a *bounded* semaphore belongs to the worker that took it.  Only that worker can return it, and the
units of a worker that dies or leaves become free.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar

from dsm._native import ffi, lib
from dsm.base.types import MAX_UNITS, SyncObject
from dsm.protocol.sync import queue
from dsm.protocol.sync.queue import NO_NODE, Departure, Waiter, WaitQueue, parties
from dsm.protocol.sync.state import Description, Handler, Reply, SyncState
from dsm.protocol.wire.calls import WORD_MASK, Op, to_signed

#: The kinds of objects that have a record.
KINDS: dict[str, int] = {
    "lock": lib.DSM_RECORD_LOCK,
    "semaphore": lib.DSM_RECORD_SEMAPHORE,
    "event": lib.DSM_RECORD_EVENT,
    "atomic": lib.DSM_RECORD_ATOMIC,
}
_OPERATIONS = {kind: [int(op) for op in Op if lib.dsm_kind_of(op) == it] for kind, it in KINDS.items()}


class Caller(Waiter, frozen=True, gc=False):
    """A ``struct dsm_caller``."""

    b: int = 0
    #: The number of the condition for which the thread is waiting, or which has notified it.
    condition: int = 0
    #: `ConditionState._arrivals` when such a thread began to wait or, once it has been notified, when the
    #: notification was sent.
    arrivals: int = 0

    @classmethod
    def of(cls, it: Any) -> Caller:
        """Read a C structure."""
        return cls(it.node, it.ticket, (it.worker, it.a), it.since, it.b, it.condition, it.arrivals)


def native_caller(it: Waiter) -> list[tuple[int, ...]]:
    """Return a waiter as an argument of type ``struct dsm_caller *``."""
    if isinstance(it, Caller):
        return [(it.node, it.ticket, *it.owner, it.b, it.since, it.condition, it.arrivals)]
    return [(it.node, it.ticket, *it.owner, 0, it.since)]


def new_record(kind: int = lib.DSM_RECORD_NONE) -> Any:
    """Return a ``struct dsm_record`` that frees its lists."""
    record = ffi.gc(ffi.new("struct dsm_record *", (kind,)), lib.dsm_record_free_lists)
    record.last_node, record.waiting.most_handovers = NO_NODE, queue.LOCAL_HANDOVERS
    return record


def items(callers: Any) -> Any:
    """Return the entries of a ``struct dsm_callers``, which are valid until it changes."""
    return callers.at[0 : callers.count] if callers.count else ()


class CallerQueue(WaitQueue[Caller]):
    """One list of a record.  In a *fair* queue, nodes take turns."""

    def __init__(self, record: Any, name: str = "waiting", *, is_fair: bool = False) -> None:
        self._record = record  # it owns the list
        self.native = ffi.addressof(record[0], name)
        self._add = lib.dsm_fair_add if is_fair else lib.dsm_callers_append

    def __len__(self) -> int:
        return int(self.native.count)

    def __iter__(self) -> Iterator[Caller]:
        return iter([Caller.of(it) for it in items(self.native)])  # a copy, because the C list may move

    def add(self, waiter: Waiter) -> None:
        """Queue a waiter."""
        self._add(self.native, native_caller(waiter))

    def pop(self, last_node: int = NO_NODE) -> Caller:
        """Remove and return the waiter whose turn it is after a thread of `last_node`."""
        return Caller.of(lib.dsm_fair_take(self.native, last_node))

    def remove_if(self, matches: Callable[[Caller], bool]) -> list[Caller]:
        """Remove and return the waiters that match."""
        found = [at for at, it in enumerate(self) if matches(it)]
        return [Caller.of(lib.dsm_callers_take(self.native, at)) for at in reversed(found)][::-1]

    def discard(self) -> None:
        """Remove all waiters without reading them."""
        self.native.count = 0

    def save(self) -> tuple[int, list[Caller]]:
        """Return the arguments for `restore`."""
        return self.native.handovers, list(self)

    def restore(self, handovers: int, waiters: list[Caller]) -> None:
        """Make an empty queue equal to a saved one."""
        super().restore(handovers, waiters)
        self.native.handovers = handovers


class RecordState(SyncState):
    """An object with a record.  `operations` are the handlers that Python adds or replaces."""

    SAVED: ClassVar = {"_saved_record": tuple[int, bool, int, int, list[Caller]]}
    WAITER = Caller

    def __init__(self, info: SyncObject, operations: Mapping[int, Handler] = {}) -> None:
        self.record = new_record(KINDS[info.kind])
        self.waiting = CallerQueue(self.record, is_fair=info.kind == "lock")
        self.holders = CallerQueue(self.record, "holders")
        steps = {op: partial(self._apply, op) for op in _OPERATIONS[info.kind]}
        super().__init__(info, {**steps, **operations}, self.waiting)

    def prepare(self) -> bool:
        """Copy Python's settings into the record; return False if the fast path may not use it."""
        return True

    def _apply(self, op: int, caller: Waiter, a: int, b: int) -> list[Reply]:
        self.prepare()
        worker, token = caller.owner
        a = a if self.info.kind == "atomic" else token
        call = caller.node, caller.ticket, worker, a, b, caller.since, 0, 0, op
        lib.dsm_record_apply(self.record, [call], True)
        return self._replies()

    def _serve(self, now: int) -> list[Reply]:
        self.prepare()
        lib.dsm_record_serve(self.record, now)
        return self._replies()

    def _replies(self) -> list[Reply]:
        replies = items(self.record.replies)
        return [Reply(it.node, it.ticket, it.status, it.result, self._number) for it in replies]

    @property
    def _saved_record(self) -> tuple[int, bool, int, int, list[Caller]]:
        it = self.record
        return it.value, it.has_died, it.last_node, it.streak, list(self.holders)

    @_saved_record.setter
    def _saved_record(self, saved: tuple[int, bool, int, int, list[Caller]]) -> None:
        it = self.record
        it.value, it.has_died, it.last_node, it.streak, holders = saved
        self.holders.restore(0, holders)

    def describe(self) -> Description:
        """Describe the object with its word, its flag or its free units."""
        return self._describe(value=to_signed(self.record.value), holders=parties(self.holders))


class AtomicState(RecordState):
    """One atomic integer; `SyncObject.value` is its initial value."""

    def __init__(self, info: SyncObject) -> None:
        super().__init__(info)
        self.record.value = info.value & WORD_MASK


class SemaphoreState(RecordState):
    """One semaphore; `SyncObject.value` is its initial number of units."""

    def __init__(self, info: SyncObject) -> None:
        super().__init__(info)
        self.record.value, self.record.is_bounded = info.value, info.bounded
        self.record.max_units = info.value if info.bounded else MAX_UNITS

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        return self._serve(now)

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers and free their units."""
        super().depart(departure)
        self.record.value += sum(share.b for share in self.holders.remove_departed(departure))
        return self._serve(departure.now)
