"""Locks and their conditions.

A lock is owned by one thread and is not reentrant.  ``records.c`` acquires it and passes it on.

*Death.* When the owner dies, or leaves while it holds the lock, the lock passes to the next waiter as if it
had been released.  The next owner gets OWNER_DIED instead of OK.  This means that it holds the lock, but the
data may be half written.  Later owners get OK, unless that owner also dies or releases the lock as
*inconsistent*.  POSIX robust mutexes work the same way, except that a dsm lock never becomes unusable.

*Conditions.*  A thread that holds the lock can wait for a notification.  It releases the lock and joins the
queue of the condition in one step, so it cannot miss a notification between checking the data and waiting.  A
thread that holds the lock can also notify waiting threads.  This moves them from the condition's queue to the
lock's queue, and their calls end when they acquire the lock.  If a notified thread stops waiting before it
gets the lock (timeout, interruption, death), the notification passes to the next thread that was *already
waiting when the notification was sent*; if there is no such thread, it is dropped.

*Lending.* A lock without conditions is lent to a node that gets it twice in a row while no other node is
waiting.  That node then decides which thread holds it (`dsm.protocol.sync.cached_lock`), until a thread on
another node wants the lock and the home recalls it.  If the node dies while it has the lock, that counts as
the death of the owner, because writes made under the lock may be lost.  Where the fast path serves locks, a
loan saves much less.  There, a lock that has moved between nodes is lent only after `LOAN_STREAK` grants in a
row, or to a thread that takes it again immediately after releasing it.
"""

from collections.abc import Callable, Iterable
from typing import ClassVar

from msgspec.structs import replace

from dsm._native import lib
from dsm.base.types import SyncObject
from dsm.errors import InternalError, Status
from dsm.protocol.sync.queue import NO_NODE, Departure, Waiter, WaitQueue, parties
from dsm.protocol.sync.records import Caller, RecordState, native_caller
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import CONDITION_BITS, NOTIFY_ALL, Op, Returned, SyncKind, returned_of

#: A loan and its recall in Python take about as long as this many acquires on the fast path.
LOAN_STREAK = 32


class LockState(RecordState):
    """One lock.

    Parameters
    ----------
    info
        The lock.
    may_lend
        Whether the lock may be lent to a node.
    has_fast_path
        Whether the fast path serves the lock while no node has cached it.
    """

    SAVED: ClassVar = {**RecordState.SAVED, "_lent_to": int, "_is_recalled": bool}

    def __init__(
        self,
        info: SyncObject,
        may_lend: Callable[[int], bool] = lambda node: False,
        has_fast_path: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(
            info,
            {
                Op.LOCK_ACQUIRE: self.acquire,
                Op.CONDITION_WAIT: self._wait,
                Op.CONDITION_NOTIFY: self._notify,
                SyncKind.RETURN: self._take_back,
            },
        )
        #: The lock's conditions, by number.
        self.conditions: dict[int, ConditionState] = {}
        self._may_lend = may_lend
        self._has_fast_path = has_fast_path
        #: The node that the lock is lent to, and whether it has been recalled.  It has no holder meanwhile.
        self._lent_to = NO_NODE
        self._is_recalled = False

    def prepare(self) -> bool:
        """Tell the record about loans and conditions; return False while the lock is lent."""
        record, conditions = self.record, self.conditions.values()
        record.loan_streak = LOAN_STREAK if self._has_fast_path() else 0
        record.has_conditions, record.has_sleepers = bool(conditions), any(it.waiting for it in conditions)
        return self._lent_to == NO_NODE

    # -- operations --------------------------------------------------------------------------------------

    def acquire(self, caller: Waiter, a: int = 0, b: int = 0) -> list[Reply]:
        """Grant the lock, or queue the thread."""
        if self._lent_to != NO_NODE:
            return self._recall_for(caller)
        return self._apply(Op.LOCK_ACQUIRE, caller, a, b)

    def release(self, caller: Waiter, a: int = 0, b: int = 0) -> list[Reply]:
        """Pass the lock on.  `b` is 1 if the data is still inconsistent."""
        return self._apply(Op.LOCK_RELEASE, caller, a, b)

    def _wait(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Release the lock and wait for a notification on condition `b`."""
        condition = self._condition(b)
        if condition is None or not self.is_owner(caller):
            return [self.reply(caller, Status.USAGE if condition is None else Status.NOT_OWNER)]
        condition.add(caller)
        self.holders.discard()
        return self._serve(caller.since)

    def _notify(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Notify a condition's waiters, and reply with how many were notified; `b` is a `notify_word`."""
        condition = self._condition(b)
        if condition is None:
            return [self.reply(caller, Status.USAGE)]
        if replies := self._apply(Op.CONDITION_NOTIFY, caller, a, b):
            return replies
        notified = condition.notify(b >> CONDITION_BITS, caller.since)
        for waiter in notified:
            self._add_notified(waiter)
        return [self.reply(caller, 0, len(notified))]

    def _condition(self, b: int) -> ConditionState | None:
        return self.conditions.get(b & (1 << CONDITION_BITS) - 1)

    def is_owner(self, caller: Waiter) -> bool:
        """Return whether a thread holds the lock."""
        return bool(lib.dsm_holds_lock(self.record, native_caller(caller)))

    # -- cancelled calls and departed workers ------------------------------------------------------------

    def cancel(self, node: int, ticket: int, now: int) -> list[Reply]:
        """End a call that is waiting for the lock, or for a notification, with CANCELLED."""
        replies = super().cancel(node, ticket, now)
        if not replies:
            for condition in self.conditions.values():
                waiter = condition.waiting.remove(node, ticket)
                if waiter is not None:
                    return [self.reply(waiter, Status.CANCELLED)]
        return replies

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        self._redirect_notifications([waiter], now)
        return []

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers.  Pass the lock on if one of them held it, or if it was lent to a node that died."""
        for condition in self.conditions.values():
            condition.waiting.remove_departed(departure)
        self._redirect_notifications(self.waiting.remove_departed(departure), departure.now)
        if departure.worker is None and departure.node == self._lent_to:
            self._lent_to = NO_NODE
        elif not self.holders.remove_departed(departure):
            return []
        self.record.has_died, self.record.value = True, departure.cause
        return self._serve(departure.now)

    def _redirect_notifications(self, removed: Iterable[Waiter], now: int) -> None:
        """Pass on the notifications of threads that have stopped waiting for the lock."""
        for waiter in removed:
            if isinstance(waiter, Caller) and waiter.condition in self.conditions:
                heir = self.conditions[waiter.condition].notify_instead(waiter, now)
                if heir is not None:
                    self._add_notified(heir)

    def _add_notified(self, waiter: Waiter) -> None:
        """Queue a notified thread for the lock, which another thread holds."""
        if not self.holders:
            raise InternalError(f"cannot queue a notified thread for lock {self.info.name!r}: it is free")
        self.waiting.add(waiter)

    # -- lending -----------------------------------------------------------------------------------------

    def _replies(self) -> list[Reply]:
        """Turn a grant into a loan if the thread's node has earned one."""
        replies, node = super()._replies(), self.record.last_node
        if self.record.has_earned_loan and self._may_lend(node):
            self._lent_to, self._is_recalled = node, False
            self.holders.discard()
            self.waiting.discard()  # the node knows which of its calls have no reply, and queues them itself
            replies[0] = replace(replies[0], lent=True)
        return replies

    def _recall_for(self, caller: Waiter) -> list[Reply]:
        """Queue a thread that wants the lock while it is lent, and recall the lock."""
        if caller.node == self._lent_to:
            # The node sent this call before it received the grant, and will queue the call itself when the
            # lock arrives.
            return []
        self.waiting.add(caller)
        if self._is_recalled:
            return []
        self._is_recalled = True
        return [Reply(self._lent_to, 0, object=self._number, recall=True)]

    def _take_back(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Take the lock back from the node that it was lent to; `b` is a `returned_word`."""
        if caller.node != self._lent_to:
            return []
        self._lent_to = NO_NODE
        what, cause = returned_of(b)
        if cause:
            self.record.value = cause
        self.record.waiting.handovers = 0
        if what & Returned.HELD:
            self.holders.add(caller)
        else:
            self.record.has_died = bool(what & Returned.DIED)
        return self._serve(caller.since)

    # -- state -------------------------------------------------------------------------------------------

    @property
    def is_damaged(self) -> bool:
        """Whether the next owner will get OWNER_DIED."""
        return bool(self.record.has_died)

    @property
    def is_idle(self) -> bool:
        """Whether the lock is free and at home, and has no conditions or death to report."""
        return self._lent_to == NO_NODE and not (self.holders or self.record.has_died or self.conditions)

    def describe(self) -> Description:
        """Describe the lock.  Waiters are grouped by node, starting with the node whose turn is next."""
        (holder,) = parties(self.holders) or (None,)
        return self._describe(holder=holder, damaged=self.record.has_died, lent=self._lent_to)


class ConditionState(SyncState):
    """One condition; `SyncObject.value` is the number of its lock.

    The lock handles operations, cancellations and departures, because calls to a condition are addressed to
    its lock.
    """

    SAVED: ClassVar = {"_arrivals": int}
    WAITER = Caller

    def __init__(self, info: SyncObject, lock: LockState) -> None:
        self.waiting: WaitQueue[Caller] = WaitQueue()
        super().__init__(info, {}, self.waiting)
        self._number = info.value
        self._lock = lock
        #: Number of threads that have ever waited here.
        self._arrivals = 0
        lock.conditions[info.object] = self

    def add(self, caller: Waiter) -> None:
        """Queue a thread that is releasing the lock in order to wait for a notification."""
        self._arrivals += 1
        self.waiting.add(self._waiter(caller, caller.since, self._arrivals))

    def notify(self, count: int, now: int) -> list[Waiter]:
        """Remove and return the next `count` waiters (`NOTIFY_ALL`: all of them)."""
        notified: list[Waiter] = []
        while self.waiting and (len(notified) < count or count >= NOTIFY_ALL):
            notified.append(self._waiter(self.waiting.pop(), now, self._arrivals))
        return notified

    def notify_instead(self, former: Caller, now: int) -> Waiter | None:
        """Remove and return the thread that inherits the notification of `former`; None if none qualifies."""
        first = self.waiting.first
        if first is None or first.arrivals > former.arrivals:
            return None
        return self._waiter(self.waiting.pop(), now, former.arrivals)

    def _waiter(self, caller: Waiter, since: int, arrivals: int) -> Caller:
        return Caller(caller.node, caller.ticket, caller.owner, since, 0, self.info.object, arrivals)

    def cancel(self, node: int, ticket: int, now: int) -> list[Reply]:
        """Return no replies, because the lock handles cancellations for its conditions."""
        return []

    def close(self) -> list[Reply]:
        """End every wait with CLOSED.  The lock remains."""
        self._lock.conditions.pop(self.info.object, None)
        return super().close()

    def describe(self) -> Description:
        """Describe the condition; its value is the number of its lock."""
        return self._describe(value=self.info.value)
