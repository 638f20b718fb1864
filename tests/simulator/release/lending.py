"""A node with locks that are lent to it, driven as by the real manager (`dsm.manager.sync.cached_locks`).

While a lock is lent to a node, its threads pass it on without asking the home.  The real happens-before among
them is kept here with the lock, and goes home when the node returns it.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from msgspec.structs import replace

from dsm.errors import Status
from dsm.protocol.coherence.messages import Released
from dsm.protocol.sync.cached_lock import CachedLock, CachedLocks
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.queue import Waiter
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import Time
from dsm.protocol.wire.calls import Cause, Op, Returned, SyncKind, cause_word, returned_of
from simulator.release.node import Pending, TimedNode, Timestamp, TimestampedCall, TimestampedReply
from simulator.release.program import releases
from simulator.release.truth import Clock, joined
from simulator.sync import RemoteCall
from simulator.trace import What
from simulator.worker import SimulatedWorker
from simulator.world import Violation

_ACQUIRE, _RELEASE = int(Op.LOCK_ACQUIRE), int(Op.LOCK_RELEASE)
_RETURN = int(SyncKind.RETURN)
_CANCELLED, _NOT_OWNER = int(Status.CANCELLED), int(Status.NOT_OWNER)


class Recall(NamedTuple):
    """A message from the home of a lock to the node that it is lent to: return the lock."""

    object: int


class LendingNode(TimedNode):
    """A node that lends its locks, and to which locks are lent."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.home = SyncHome(lambda node: True)
        self.lent = CachedLocks(self.number)
        #: Cached lock -> what has happened before its next holder.
        self._clocks: dict[int, Clock] = {}
        #: Ticket -> an acquire that the home has not answered yet, in order.
        self._unanswered: dict[int, RemoteCall] = {}
        #: Tickets of these whose cancelling call is on its way to the home.
        self._cancelled: set[int] = set()
        #: Ticket of a deferred release -> the lock that is returned after it.
        self._returning: dict[int, int] = {}

    @property
    def rests(self) -> bool:
        """Whether no call is in progress here."""
        return super().rests and not self._returning

    # -- calls of this node's workers --------------------------------------------------------------------

    def _begin(self, queue: deque[Pending]) -> None:
        """Send a worker's calls, up to the first that releases; that of a cached lock is deferred."""
        while queue:
            call = queue[0].call
            if call.kind == _RELEASE and call.object in self.lent:
                self._send(queue.popleft(), self.engine.fence.time)
            elif releases(call):
                super()._begin(queue)
                return
            else:
                self._send(queue.popleft(), None)

    def _send(self, pending: Pending, time: Time | None) -> None:
        thread, call = pending.thread, pending.call
        number, owner = call.object, (thread.worker.number, thread.number)
        if number not in self.lent:
            if call.kind == _ACQUIRE:
                remote = RemoteCall(_ACQUIRE, number, self.number, pending.waiter, owner, call.a)
                self._unanswered[pending.waiter] = remote
            super()._send(pending, time)
            return
        caller = Waiter(self.number, pending.waiter, owner, self.world.now)
        if call.kind == _ACQUIRE:
            replies = self.lent[number].acquire(caller)
        else:
            replies = self.lent[number].release(caller)
            if replies[-1].status == _NOT_OWNER:
                raise Violation(f"node {self.number}: {owner} releases lock {number}, which it does not hold")
            self._clocks[number] = joined(self._clocks[number], pending.clock)
        self._complete_all(replies)

    def _complete_all(self, replies: list[Reply]) -> None:
        for reply in replies:
            self._complete_lent(reply.object, reply.ticket, reply.status)

    def _complete_lent(self, number: int, ticket: int, status: int) -> None:
        """Wake a thread that waits for a cached lock."""
        thread = self.slots.get(ticket)
        if thread is None or thread.finished or not thread.waiting:
            return
        if status != _CANCELLED:
            thread.acquired = self._clocks[number]
        self.complete(Reply(self.number, ticket, status, object=number))

    def cancel(self, waiter: int) -> None:
        """Cancel the call that a thread waits for."""
        for number in self.lent:
            if self.lent.cancel(number, waiter):
                self._complete_lent(number, waiter, _CANCELLED)
                return
        if waiter in self._unanswered:
            self._cancelled.add(waiter)
        super().cancel(waiter)

    # -- how locks are lent, recalled and returned -------------------------------------------------------

    def deliver(self, what: tuple[int, Any]) -> None:
        """Receive a message."""
        if isinstance(what[1], Recall):
            self.post((self._recall_arrived, what))
        else:
            super().deliver(what)

    def send_replies(self, replies: list[Reply]) -> None:
        """Send replies, and recall cached locks."""
        for reply in replies:
            if not reply.recall:
                super().send_replies([reply])
            elif reply.node == self.number:
                self.recalled(reply.object)
            elif reply.node not in self.closed:
                self.network.send(self.number, reply.node, Recall(reply.object))

    def handle_reply(self, sender: int, answer: TimestampedReply) -> None:
        """Handle a reply, which may bring a cached lock."""
        reply = answer.reply
        call = self._unanswered.pop(reply.ticket, None)
        self._cancelled.discard(reply.ticket)
        if reply.lent:
            self.accept_lock(reply, call, answer.timestamp)
        super().handle_reply(sender, answer)

    def accept_lock(self, reply: Reply, call: RemoteCall | None, timestamp: Timestamp) -> None:
        """Accept a cached lock.  The home has dropped this node's other calls for it, so serve them here."""
        number = reply.object
        self.world.note(What.SYNC, self.number, number, 0, 0, f"lock {number} is lent to node {self.number}")
        dropped = [each for each in self._unanswered.values() if each.object == number]
        for each in dropped:
            del self._unanswered[each.ticket]
        waiting = [
            Waiter(self.number, each.ticket, each.owner, self.world.now)
            for each in dropped
            if each.ticket not in self._cancelled and each.ticket in self.slots
        ]
        thread = self.slots.get(reply.ticket)
        alive = call is not None and thread is not None and thread.waiting
        self._clocks[number] = timestamp.clock
        self.lent.add(number, call.owner if alive else None, waiting, self.world.now)
        if not alive:
            self.return_lock(number)
        for each in dropped:
            if each.ticket in self._cancelled:
                self._cancelled.discard(each.ticket)
                self._complete_lent(number, each.ticket, _CANCELLED)

    def _recall_arrived(self, what: tuple[int, Recall]) -> None:
        if what[0] not in self.closed:
            self.recalled(what[1].object)

    def recalled(self, number: int) -> None:
        """Return a recalled lock, after its deferred release if there is one."""
        if not self.lent.recall(number):
            return
        if self.lent[number].needs_release:
            self.release_deferred(number)
        else:
            self.return_lock(number)

    def release_deferred(self, number: int) -> None:
        """Make up for the deferred release of a lock, and then return it."""
        self._tickets += 1
        self._returning[self._tickets] = number
        self.release_memory(self._tickets)

    def do_released(self, effect: Released) -> None:
        """Return the lock whose deferred release is complete."""
        number = self._returning.pop(effect.ticket, None)
        if number is None:
            super().do_released(effect)
        else:
            self.return_lock(number)
            self.collect()

    def return_lock(self, number: int) -> None:
        """Send a lock home, followed by the calls that wait for it."""
        returned = self.lent.pop(number, None)
        if returned is None:
            return
        self.world.note(What.SYNC, self.number, number, 0, 0, f"lock {number} leaves node {self.number}")
        clock = self._clocks.pop(number)
        held = bool(returned_of(returned.returned_word())[0] & Returned.HELD)
        # If a thread still holds the lock, its own release will carry the clock.
        self._send_return(returned, self.engine.fence.time, () if held else clock)
        for waiter in returned.waiting:
            if number in self.lent:  # this node is the home, and has lent the lock to the first waiter
                replies = self.lent[number].acquire(replace(waiter, since=self.world.now))
                self._complete_all(replies)
                continue
            call = RemoteCall(_ACQUIRE, number, self.number, waiter.ticket, waiter.owner, waiter.owner[1])
            self._unanswered[waiter.ticket] = call
            self.send_timestamped(self.objects[number].home, TimestampedCall(call, None, False))

    def _send_return(self, returned: CachedLock, time: Time, clock: Clock) -> None:
        number, owner = returned.info.object, returned.owner or (0, 0)
        home = self.objects[number].home
        if home not in self.closed:
            call = RemoteCall(_RETURN, number, self.number, 0, owner, owner[1], returned.returned_word())
            self.send_timestamped(home, TimestampedCall(call, Timestamp(time, clock), False))

    # -- deaths ------------------------------------------------------------------------------------------

    def _bury(self, worker: SimulatedWorker) -> None:
        self.lent.remove_waiters(worker.number)
        super()._bury(worker)
        self._unanswered = {ticket: call for ticket, call in self._unanswered.items() if ticket in self.slots}

    def _report_death(self, worker: SimulatedWorker, time: Time) -> None:
        cause = cause_word(Cause.DIED, self.number, worker.number)
        for number in self.lent:
            owner = self.lent[number].owner
            if owner is not None and owner[0] == worker.number:
                for thread in worker.threads:
                    self._clocks[number] = joined(self._clocks[number], self.clocks.release(thread.number))
        self._complete_all(self.lent.remove_worker(worker.number, cause, self.world.now))
        super()._report_death(worker, time)
        for number in list(self.lent):
            if self.lent[number].owner is None:
                self.recalled(number)

    def lost(self, number: int) -> None:
        """Learn that node 0 has declared a node dead."""
        for lock in list(self.lent):
            if self.objects[lock].home == number:
                self.lent.pop(lock, None)
        super().lost(number)
