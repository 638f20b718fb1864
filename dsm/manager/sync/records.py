"""Copies the state of a lock, semaphore, event or atomic into a ``struct dsm_record``, and back.

`dsm.manager.sync.delegation` decides when the home of an object does so.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dsm._native import lib
from dsm.manager.sync.calls import NO_TICKET
from dsm.protocol.sync import lock as locks
from dsm.protocol.sync.atomic import AtomicState
from dsm.protocol.sync.event import EventState
from dsm.protocol.sync.lock import LockState, PlainLock
from dsm.protocol.sync.queue import LOCAL_HANDOVERS, Waiter
from dsm.protocol.sync.semaphore import SemaphoreState, Share, UnitsWaiter


class RecordKind(NamedTuple):
    """How the state of one kind of object is kept in a record."""

    number: int
    #: Copies the state into the record; returns False if C cannot serve it.
    write: Callable[[Any, Any], bool]
    #: Copies the record back into the state.
    read: Callable[[Any, Any], None]


def items(callers: Any) -> list[Any]:
    """Return the entries of a ``struct dsm_callers``."""
    return list(callers.items[0 : callers.count])


def fill(callers: Any, entries: Sequence[tuple[int, ...]]) -> None:
    """Set the entries of a new ``struct dsm_callers`` from their first fields."""
    callers.count = len(entries)
    callers.items[0 : len(entries)] = entries


def _write_lock(record: Any, lock: LockState) -> bool:
    plain = lock.plain()
    if plain is None or not _fits(plain.waiting):
        return False
    if plain.owner is not None:
        record.is_held, record.owner = True, _caller(plain.owner)
    record.last_node = plain.last_node
    record.handovers, record.most_handovers = plain.handovers, LOCAL_HANDOVERS
    record.streak, record.loan_streak = plain.streak, locks.LOAN_STREAK
    record.has_conditions = bool(lock.conditions)
    record.has_sleepers = any(it.waiting for it in lock.conditions.values())
    fill(record.waiting, [_caller(it) for it in plain.waiting])
    return True


def _read_lock(record: Any, lock: LockState) -> None:
    owner = Waiter(*_waiter(record.owner)) if record.is_held else None
    waiting = [Waiter(*_waiter(it)) for it in items(record.waiting)]
    lock.resume(PlainLock(owner, record.last_node, record.streak, record.handovers, waiting))


def _write_semaphore(record: Any, semaphore: SemaphoreState) -> bool:
    free, shares, waiting = semaphore.plain()
    if not _fits(waiting, len(shares)):
        return False
    record.value, record.max_units, record.is_bounded = free, semaphore.max_units, semaphore.info.bounded
    fill(record.waiting, [_caller(it, it.units) for it in waiting])
    fill(record.shares, [(node, 0, worker, 0, it.units, it.since) for (node, worker), it in shares.items()])
    return True


def _read_semaphore(record: Any, semaphore: SemaphoreState) -> None:
    shares = {(it.node, it.worker): Share(it.b, it.since) for it in items(record.shares)}
    waiting = [UnitsWaiter(*_waiter(it), it.b) for it in items(record.waiting)]
    semaphore.resume(record.value, shares, waiting)


def _write_event(record: Any, event: EventState) -> bool:
    record.value, waiting = event.plain()
    if not _fits(waiting):
        return False
    fill(record.waiting, [_caller(it) for it in waiting])
    return True


def _read_event(record: Any, event: EventState) -> None:
    event.resume(bool(record.value), [Waiter(*_waiter(it)) for it in items(record.waiting)])


def _write_atomic(record: Any, atomic: AtomicState) -> bool:
    record.value = atomic.word
    return True


def _read_atomic(record: Any, atomic: AtomicState) -> None:
    atomic.word = record.value


def _fits(waiting: Sequence[Waiter], shares: int = 0) -> bool:
    """Whether a record can take a queue.  C would also reply to a call that has no ticket."""
    return len(waiting) + shares <= lib.DSM_CALLERS and all(it.ticket != NO_TICKET for it in waiting)


def _caller(waiter: Waiter, b: int = 0) -> tuple[int, ...]:
    """Return the first fields of a ``struct dsm_caller``."""
    return waiter.node, waiter.ticket, *waiter.owner, b, waiter.since


def _waiter(caller: Any) -> tuple[int, int, tuple[int, int], int]:
    """Return the fields of a `Waiter`."""
    return caller.node, caller.ticket, (caller.worker, caller.a), caller.since


#: The kinds of objects that can have a record.
KINDS = {
    "lock": RecordKind(lib.DSM_RECORD_LOCK, _write_lock, _read_lock),
    "semaphore": RecordKind(lib.DSM_RECORD_SEMAPHORE, _write_semaphore, _read_semaphore),
    "event": RecordKind(lib.DSM_RECORD_EVENT, _write_event, _read_event),
    "atomic": RecordKind(lib.DSM_RECORD_ATOMIC, _write_atomic, _read_atomic),
}
