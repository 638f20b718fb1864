"""Locks and their conditions.

A lock is owned by one thread and is not reentrant.  `dsm.protocol.sync.queue` decides which thread gets it
next.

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
from typing import ClassVar, NamedTuple

from dsm.base.types import SyncObject
from dsm.errors import InternalError, Status
from dsm.protocol.sync.queue import NO_NODE, Departure, Owner, Party, Waiter, WaitQueue
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import CONDITION_BITS, NOTIFY_ALL, Op, Returned, SyncKind, returned_of

#: A loan and its recall in Python take about as long as this many acquires on the fast path.
LOAN_STREAK = 32


class _ConditionWaiter(Waiter, frozen=True, gc=False):
    """A thread that is waiting for a notification, or was notified and is waiting for the lock."""

    #: Number of the condition.
    condition: int
    #: `ConditionState._arrivals` when this thread began to wait or, once it has been notified, when the
    #: notification was sent.
    arrivals: int


class PlainLock(NamedTuple):
    """The state of a lock that has been used, is not lent, and has no notified waiter or death to report."""

    owner: Waiter | None
    last_node: int
    streak: int
    #: The queue, as `WaitQueue.save` returns it.
    handovers: int
    waiting: list[Waiter]


class LockState(SyncState):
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

    SAVED: ClassVar = {
        "_node": int | None,
        "_owner": Owner | None,
        "_since": int,
        "_died": bool,
        "_cause": int,
        "_lent_to": int,
        "_last_node": int,
        "_is_recalled": bool,
        "_streak": int,
    }
    WAITER = Waiter | _ConditionWaiter

    def __init__(
        self, info: SyncObject, may_lend: Callable[[int], bool], has_fast_path: Callable[[], bool]
    ) -> None:
        #: Empty while the lock is free.
        self._waiting: WaitQueue[Waiter] = WaitQueue(fair=True)
        super().__init__(
            info,
            {
                Op.LOCK_ACQUIRE: self._acquire,
                Op.LOCK_RELEASE: self._release,
                Op.CONDITION_WAIT: self._wait,
                Op.CONDITION_NOTIFY: self._notify,
                SyncKind.RETURN: self._take_back,
            },
            self._waiting,
        )
        #: The lock's conditions, by number.
        self.conditions: dict[int, ConditionState] = {}
        self._may_lend = may_lend
        self._has_fast_path = has_fast_path
        #: The thread that holds the lock; None when the lock is free or lent.
        self._node: int | None = None
        self._owner: Owner | None = None
        self._since = 0
        #: True if the next owner must get OWNER_DIED with `_cause`.  The cause is kept until another owner
        #: dies.
        self._died = False
        self._cause = 0
        #: The node that the lock is lent to, the last node that got it, and whether it has been recalled.
        self._lent_to = self._last_node = NO_NODE
        self._is_recalled = False
        #: Number of grants in a row to `_last_node`.  The lock's first node starts with a full streak.
        self._streak = 0

    # -- operations --------------------------------------------------------------------------------------

    def _acquire(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Reply OK or OWNER_DIED once the thread holds the lock, or USAGE if it already holds it."""
        if self._lent_to != NO_NODE:
            return self._recall_for(caller)
        if self._owner is None:
            self._waiting.reset_handovers()
            if b:  # the thread is in a tight loop
                self._streak = LOAN_STREAK
            return [self._grant(caller, caller.since)]
        if self._is_owner(caller):
            return [self.reply(caller, Status.USAGE)]
        self._waiting.add(caller)
        return []

    def _release(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Release the lock.  If `b` is 1, the data is still inconsistent."""
        if not self._is_owner(caller):
            return [self.reply(caller, Status.NOT_OWNER)]
        self._died = b == 1
        # Reply to the next owner first, because that thread has been waiting.
        return [*self._pass_on(caller.node, caller.since), self.reply(caller)]

    def _wait(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Release the lock and wait for a notification on condition `b`."""
        condition = self._condition(b)
        if condition is None or not self._is_owner(caller):
            return [self.reply(caller, Status.USAGE if condition is None else Status.NOT_OWNER)]
        condition.add(caller)
        return self._pass_on(caller.node, caller.since)

    def _notify(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Notify a condition's waiters, and reply with how many were notified; `b` is a `notify_word`."""
        condition = self._condition(b)
        if condition is None or not self._is_owner(caller):
            return [self.reply(caller, Status.USAGE if condition is None else Status.NOT_OWNER)]
        notified = condition.notify(b >> CONDITION_BITS, caller.since)
        for waiter in notified:
            self._add_notified(waiter)
        return [self.reply(caller, 0, len(notified))]

    def _condition(self, b: int) -> ConditionState | None:
        return self.conditions.get(b & (1 << CONDITION_BITS) - 1)

    def _is_owner(self, caller: Waiter) -> bool:
        return self._owner == caller.owner and self._node == caller.node

    # -- ownership ---------------------------------------------------------------------------------------

    def _grant(self, waiter: Waiter, now: int) -> Reply:
        """Grant the lock to a thread, and lend it to the thread's node if that saves messages."""
        node = waiter.node
        again = node == self._last_node
        self._streak = self._streak + 1 if again else LOAN_STREAK if self._last_node == NO_NODE else 1
        self._last_node = node
        if self._died:
            self._died = False
            self._set_owner(node, waiter.owner, now)
            return self.reply(waiter, Status.OWNER_DIED, self._cause)
        is_earned = again and (self._streak >= LOAN_STREAK or not self._has_fast_path())
        if (
            not is_earned
            or self.conditions
            or self._waiting.has_other_nodes(node)
            or not self._may_lend(node)
        ):
            self._set_owner(node, waiter.owner, now)
            return self.reply(waiter)
        self._node = self._owner = None
        self._lent_to, self._is_recalled = node, False
        # The node knows which of its calls have no reply, and queues them itself.
        self._waiting.remove_node(node)
        return Reply(node, waiter.ticket, 0, 0, self._number, lent=True)

    def _set_owner(self, node: int, owner: Owner, now: int) -> None:
        self._node = node
        self._owner = owner
        self._since = now

    def _pass_on(self, node: int, now: int) -> list[Reply]:
        """Take the lock from a thread of `node` and grant it to the next waiter, if there is one."""
        self._node = self._owner = None
        return [self._grant(self._waiting.pop(node), now)] if self._waiting else []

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
        self._redirect_notifications(self._waiting.remove_departed(departure), departure.now)
        if departure.worker is None and departure.node == self._lent_to:
            self._lent_to = NO_NODE
        elif self._node is None or self._owner is None or not departure.includes(self._node, self._owner[0]):
            return []
        self._died, self._cause = True, departure.cause
        return self._pass_on(departure.node, departure.now)

    def _redirect_notifications(self, removed: Iterable[Waiter], now: int) -> None:
        """Pass on the notifications of threads that have stopped waiting for the lock."""
        for waiter in removed:
            if isinstance(waiter, _ConditionWaiter) and waiter.condition in self.conditions:
                heir = self.conditions[waiter.condition].notify_instead(waiter, now)
                if heir is not None:
                    self._add_notified(heir)

    def _add_notified(self, waiter: Waiter) -> None:
        """Queue a notified thread for the lock, which another thread holds."""
        if self._owner is None:
            raise InternalError(f"cannot queue a notified thread for lock {self.info.name!r}: it is free")
        self._waiting.add(waiter)

    # -- lending -----------------------------------------------------------------------------------------

    def _recall_for(self, caller: Waiter) -> list[Reply]:
        """Queue a thread that wants the lock while it is lent, and recall the lock."""
        if caller.node == self._lent_to:
            # The node sent this call before it received the grant, and will queue the call itself when the
            # lock arrives.
            return []
        self._waiting.add(caller)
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
            self._cause = cause
        self._waiting.reset_handovers()
        if what & Returned.HELD:
            self._set_owner(caller.node, caller.owner, caller.since)
            return []
        self._died = bool(what & Returned.DIED)
        return self._pass_on(caller.node, caller.since)

    # -- state -------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether the lock is free and at home, and has no conditions or death to report."""
        return self._owner is None and self._lent_to == NO_NODE and not (self._died or self.conditions)

    def plain(self) -> PlainLock | None:
        """Return the state for the fast path; None if the lock is not plain."""
        if self._died or self._lent_to != NO_NODE or self._last_node == NO_NODE:
            return None
        if self.conditions and any(isinstance(it, _ConditionWaiter) for it in self._waiting):
            return None
        owner = None
        if self._owner is not None and self._node is not None:
            owner = Waiter(self._node, 0, self._owner, self._since)
        return PlainLock(owner, self._last_node, self._streak, *self._waiting.save())

    def resume(self, plain: PlainLock) -> None:
        """Continue from the state that the fast path has reached."""
        self._node = self._owner = None
        if plain.owner is not None:
            self._set_owner(plain.owner.node, plain.owner.owner, plain.owner.since)
        self._last_node, self._streak = plain.last_node, plain.streak
        self._waiting.restore(plain.handovers, plain.waiting)

    def describe(self) -> Description:
        """Describe the lock.  Waiters are grouped by node, starting with the node whose turn is next."""
        holder = None
        if self._owner is not None and self._node is not None:
            holder = Party(self._node, *self._owner, self._since)
        return self._describe(holder=holder, damaged=self._died, lent=self._lent_to)


class ConditionState(SyncState):
    """One condition; `SyncObject.value` is the number of its lock.

    The lock handles operations, cancellations and departures, because calls to a condition are addressed to
    its lock.
    """

    SAVED: ClassVar = {"_arrivals": int}
    WAITER = _ConditionWaiter

    def __init__(self, info: SyncObject, lock: LockState) -> None:
        self.waiting: WaitQueue[_ConditionWaiter] = WaitQueue()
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

    def notify_instead(self, former: _ConditionWaiter, now: int) -> Waiter | None:
        """Remove and return the thread that inherits the notification of `former`; None if none qualifies."""
        first = self.waiting.first
        if first is None or first.arrivals > former.arrivals:
            return None
        return self._waiter(self.waiting.pop(), now, former.arrivals)

    def _waiter(self, caller: Waiter, since: int, arrivals: int) -> _ConditionWaiter:
        return _ConditionWaiter(caller.node, caller.ticket, caller.owner, since, self.info.object, arrivals)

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
