"""Tracks calls from this node's threads to synchronization objects, from the worker's slot to the reply.

Each call has a ticket, which identifies it, and a `Stage`.  A call is *withdrawn* if its thread has
stopped waiting before the home replied.  If the home still grants a withdrawn call, this node undoes the
grant.
"""

from collections.abc import Iterable, Iterator
from enum import Enum

import msgspec

from dsm.protocol.wire.calls import ACQUIRE_TIMEOUT, LOCKING, RELEASE_TIMEOUT, WAITING, Op

#: Ticket of operations that get no reply.
NO_TICKET = 0

_ACQUIRE = int(Op.LOCK_ACQUIRE)


class Stage(Enum):
    """How far a call has progressed."""

    #: The call is waiting for this node's memory release, or for an earlier call from the same thread.
    UNSENT = 0
    #: The call has been sent to the home.
    SENT = 1
    #: The home has replied, but this node's memory acquire is not finished.
    ACQUIRING = 2


class SlotCall(msgspec.Struct, gc=False):
    """A call from a worker's thread."""

    #: The slot whose thread is waiting.
    waiter: int
    #: Number of the synchronization object.
    number: int
    worker: int
    op: int
    a: int
    b: int
    #: `PendingCalls.age` when the call began.
    began: int
    #: True for an operation on an atomic that does not order memory accesses.
    relaxed: bool = False
    stage: Stage = Stage.UNSENT
    #: True if a CANCEL was sent for this call.
    cancelled: bool = False
    #: True if the thread has already arrived at a tree barrier, so the home must learn of the call.
    resubmitted: bool = False
    #: The value that a BARRIER_WAIT brings.
    value: bytes = b""

    def must_follow(self, other: SlotCall) -> bool:
        """Whether `other` must finish first, because both calls are from one thread and for one lock."""
        mine = (self.number, self.worker, self.a)
        both = self.op in LOCKING and other.op in LOCKING
        return both and mine == (other.number, other.worker, other.a)


class PendingCalls:
    """Calls from one node's threads that have no reply yet."""

    def __init__(self) -> None:
        #: Number of times that `expire` was called.
        self.age = 0
        #: Calls whose threads are waiting, by ticket.
        self.waiting: dict[int, SlotCall] = {}
        #: Withdrawn calls whose homes have not replied.
        self.withdrawn: dict[int, SlotCall] = {}
        self._last_ticket = 0

    def add(self, call: SlotCall) -> int:
        """Add a call and return its ticket."""
        ticket = self.new_ticket()
        self.waiting[ticket] = call
        return ticket

    def new_ticket(self) -> int:
        """Return an unused ticket.  A busy node runs through all of them while one thread waits for a day."""
        while True:
            self._last_ticket = ticket = self._last_ticket % 0x7FFF_FFFF + 1  # fast paths use the rest
            if ticket not in self.waiting and ticket not in self.withdrawn:
                return ticket

    def find(self, waiter: int) -> int:
        """Return the ticket of the call that a slot is waiting for, or `NO_TICKET`."""
        return next((ticket for ticket, call in self.waiting.items() if call.waiter == waiter), NO_TICKET)

    def for_object(self, number: int) -> dict[int, SlotCall]:
        """Return the waiting and withdrawn calls for an object, by ticket."""
        return {t: call for t, call in (self.waiting | self.withdrawn).items() if call.number == number}

    def waiting_for_memory(self) -> set[int]:
        """Return the slots whose calls are waiting for this node to finish a memory release or acquire."""
        return {call.waiter for call in self.waiting.values() if call.stage is not Stage.SENT}

    def must_wait(self, call: SlotCall) -> bool:
        """Whether the home must reply to a withdrawn call before this one is sent."""
        return any(call.must_follow(other) for other in self.withdrawn.values())

    def followers(self, withdrawn: SlotCall) -> Iterator[tuple[int, SlotCall]]:
        """Iterate over (ticket, call) for each call that was queued behind `withdrawn`."""
        return ((t, call) for t, call in list(self.waiting.items()) if call.must_follow(withdrawn))

    def dropped_by_loan(self, number: int, granted: int) -> tuple[list[int], list[int]]:
        """Return the tickets of calls that the home dropped when it lent a lock to this node.

        These are all calls for the lock that were sent, except `granted`.  The first list contains those that
        are still waiting, the second those that were cancelled or withdrawn.
        """
        sent = {
            ticket: call
            for ticket, call in self.waiting.items()
            if call.number == number and call.op == _ACQUIRE and call.stage is not Stage.UNSENT
        }
        sent.pop(granted, None)
        cancelled = [ticket for ticket, call in sent.items() if call.cancelled]
        withdrawn = [t for t, call in self.withdrawn.items() if call.number == number and call.op == _ACQUIRE]
        return [ticket for ticket, call in sent.items() if not call.cancelled], cancelled + withdrawn

    def set_stage(self, tickets: Iterable[int], stage: Stage) -> None:
        """Record that calls have reached a stage."""
        for ticket in tickets:
            call = self.waiting.get(ticket)
            if call is not None:
                call.stage = stage

    # -- ending calls --------------------------------------------------------------------------------------

    def withdraw(self, ticket: int) -> SlotCall | None:
        """Withdraw a call, so that its thread need not wait for the reply; return it if it was waiting."""
        call = self.waiting.pop(ticket, None)
        if call is not None:
            self.withdrawn[ticket] = call
        return call

    def remove_worker(self, worker: int) -> None:
        """Remove all calls of a worker."""
        self.waiting = {t: call for t, call in self.waiting.items() if call.worker != worker}
        self.withdrawn = {t: call for t, call in self.withdrawn.items() if call.worker != worker}

    def expire(self, timeout_ticks: int | None) -> list[tuple[SlotCall, int]]:
        """Advance the timeout counter; remove and return the calls that have waited `timeout_ticks` ticks.

        With None, no call expires.  Calls that are waiting for other threads never expire here.
        Each call is paired with a result code that identifies the stage that timed out.
        """
        self.age += 1
        expired = []
        for ticket, call in list(self.waiting.items()):
            if timeout_ticks and call.op not in WAITING and call.began <= self.age - timeout_ticks:
                del self.waiting[ticket]
                expired.append((call, _TIMEOUT_RESULTS[call.stage]))
        return expired


_TIMEOUT_RESULTS = {Stage.UNSENT: RELEASE_TIMEOUT, Stage.SENT: 0, Stage.ACQUIRING: ACQUIRE_TIMEOUT}
