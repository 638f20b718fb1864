"""A node whose synchronization carries consistency, driven as by the real manager.

* A call that releases first waits for the engine's `Released`.  Then it is sent with a *timestamp*: the
  node's vector time, which only the race check uses.  Later calls of the same worker wait
  behind it, but the thread that releases a lock continues immediately.
* The home joins the time of the call into the time of the object, and then handles the call.  Its reply has a
  timestamp too.
* A reply that acquires first goes to the engine.  Its thread wakes up after `Acquired`.

Timestamps also carry the real happens-before (`release.truth.Clocks`), which the protocol does not see.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from dsm.errors import Status
from dsm.protocol.coherence.messages import Acquired, Released
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import ObjectTimes, Time
from dsm.protocol.wire.calls import Op
from simulator.program import REHOME, UNIQUE, Operation, ProgramCall, Touch
from simulator.release.backups import BackingNode
from simulator.release.program import TimedCall, acquires, releases
from simulator.release.truth import Clock, Clocks, ReleaseTruth, joined
from simulator.sync import RemoteCall, SyncCall, SyncThread
from simulator.thread import Thread
from simulator.trace import What, time_text
from simulator.worker import SimulatedWorker, WorkerRegion
from simulator.world import Violation

_OK, _OWNER_DIED, _BROKEN = int(Status.OK), int(Status.OWNER_DIED), int(Status.BROKEN)
_CANCELLED = int(Status.CANCELLED)


class ReleaseThread(SyncThread):
    """A thread that accesses single bytes, and has a place in the real happens-before."""

    #: Set by the cluster, the same for all threads.
    clocks: Clocks

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        #: The clock that its call carries.
        self.clock: Clock = ()
        #: The clock that a reply has brought, until the thread continues.
        self.acquired: Clock | None = None

    def _call(self, call: ProgramCall, region: WorkerRegion) -> None:
        if isinstance(call, TimedCall) and releases(call):
            self.clock = self.clocks.release(self.number)
        super()._call(call, region)

    def _answered(self, call: ProgramCall) -> None:
        if self.acquired is not None:
            self.clocks.acquire(self.number, self.acquired)
            self.acquired = None
        if isinstance(call, TimedCall):
            if self.status == _OWNER_DIED:
                self.status = _OK
            if self.status == _BROKEN:  # others may be in another phase, so end the program
                self.status = _OK
                self.position = len(self.program) - 1
            elif self.status == _OK and self.result < call.least:
                self.position += call.skip
        super()._answered(call)

    def _access(self, operation: Touch, region: WorkerRegion) -> None:
        truth = region.home.truth
        if not isinstance(truth, ReleaseTruth):
            super()._access(operation, region)
            return
        for page, offset, value in operation.accesses:
            if value is None:
                self._read(truth, region, page, range(offset, offset + operation.width))
            else:
                number = self._write(truth, region, page, range(offset, offset + operation.width))
                if value != UNIQUE:
                    truth.labels[number] = value

    def _read(self, truth: ReleaseTruth, region: WorkerRegion, page: int, word: range) -> None:
        frame = region.home.frames[page]
        self.world.note(What.READ, self.node.number, self.number, region.number, page, frame[word.start])
        for offset in word:
            truth.found(self, page, offset, frame[offset])
        self.register = frame[word.start]
        if self.observed is not None:
            self.observed.append(self.register)

    def _write(self, truth: ReleaseTruth, region: WorkerRegion, page: int, word: range) -> int:
        home = region.home
        if home.truth.gone >> self.node.number & 1 == 0 and region.protection[page] != 3:
            raise Violation(f"{self.describe()} writes without access")
        number = self.world.fresh_value()
        what = f"{number} at {word.start}+{len(word)}"
        self.world.note(What.WRITE, self.node.number, self.number, region.number, page, what)
        for offset in word:
            truth.wrote(self, page, offset, number)
            home.frames[page][offset] = number
        return number


class Timestamp(NamedTuple):
    """What a message carries for consistency."""

    time: Time
    #: The real happens-before, for the checks.
    clock: Clock


class TimestampedCall(NamedTuple):
    """A call on its way to the home of its object; the timestamp is None if it does not release."""

    call: RemoteCall
    timestamp: Timestamp | None
    relaxed: bool


class TimestampedReply(NamedTuple):
    """A reply on its way; the timestamp is None if nothing is acquired from it."""

    reply: Reply
    timestamp: Timestamp | None


class TimestampedDeath(NamedTuple):
    """A message to every home: a worker is dead, and its writes have reached their subscribers."""

    worker: int
    timestamp: Timestamp


class Pending(NamedTuple):
    """A call that was not sent yet."""

    thread: ReleaseThread
    waiter: int
    call: TimedCall
    #: The thread's clock at the time of the call.
    clock: Clock


class TimedNode(BackingNode):
    """A node that is the home of objects with vector times."""

    #: Set by the cluster, the same for all nodes.
    clocks: Clocks
    #: If true, a subclass wakes the thread that releases a lock.
    awaits_unlocks = False

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.actions[Released] = self.do_released
        self.actions[Acquired] = self.do_acquired
        self.times = ObjectTimes()
        #: Worker -> its calls that were not sent yet.  The first one waits for `Released`.
        self.queues: dict[int, deque[Pending]] = {}
        self._tickets = 0
        #: Ticket -> the worker whose first call waits for it.
        self.releasing: dict[int, int] = {}
        #: Ticket -> the reply that waits for it.
        self.acquiring: dict[int, Reply] = {}
        #: Ticket -> the dead worker whose writes are on their way.
        self.burying: dict[int, SimulatedWorker] = {}
        #: Ranks without a process, and where they were.
        self.missing: dict[int, int] = {}
        #: (node, ticket) of calls at this home whose replies acquire nothing.
        self._relaxed: set[tuple[int, int]] = set()

    @property
    def rests(self) -> bool:
        """Whether no call is in progress here."""
        return not (self.releasing or self.acquiring or self.burying or any(self.queues.values()))

    # -- calls of this node's workers --------------------------------------------------------------------

    def sync_call(self, what: tuple[ReleaseThread, SyncCall]) -> None:
        """Handle a worker's call of an object."""
        thread, call = what
        if thread.worker.dead:
            return
        queue = self.queues.setdefault(thread.worker.number, deque())
        queue.append(Pending(thread, thread.waiter, call, thread.clock))
        if call.kind == Op.LOCK_RELEASE and not self.awaits_unlocks:
            thread.woken(_OK)
        if len(queue) == 1:
            self._begin(queue)

    def call(self, what: tuple[Thread, ProgramCall]) -> None:
        """Handle a prefetch, pin, unpin or rehome."""
        thread, call = what
        if call.kind != REHOME or thread.worker.dead:
            super().call(what)
            return
        thread.asked = self.ages
        if self.regions[call.region].dropped:
            thread.woken(int(Status.CLOSED))
        else:
            self.engine.rehome(call.region, call.page, call.count, thread.waiter, self.world.now)

    def _begin(self, queue: deque[Pending]) -> None:
        """Send the calls of a worker, up to the first one that releases."""
        while queue:
            pending = queue[0]
            if releases(pending.call):
                self._tickets += 1
                self.releasing[self._tickets] = pending.thread.worker.number
                self.world.note(What.FENCE, self.number, self._tickets, 0, 0, f"releases as {self._tickets}")
                self.release_memory(self._tickets)
                return
            self._send(queue.popleft(), None)

    def do_released(self, effect: Released) -> None:
        """Send the call that has waited until the writes of its worker had arrived."""
        buried = self.burying.pop(effect.ticket, None)
        if buried is not None:
            self._report_death(buried, effect.time)
        else:
            queue = self.queues.get(self.releasing.pop(effect.ticket))
            if queue is not None:
                self._send(queue.popleft(), effect.time)
                self._begin(queue)
        self.collect()

    def _send(self, pending: Pending, time: Time | None) -> None:
        thread, call = pending.thread, pending.call
        owner = thread.worker.number, thread.number
        # Barriers belong to all ranks: a rank without a process breaks them.
        of_ranks = int(call.kind == Op.BARRIER_WAIT)
        remote = RemoteCall(call.kind, call.object, self.number, pending.waiter, owner, call.a, of_ranks)
        home = self.objects[call.object].home
        timestamp = None if time is None else Timestamp(time, pending.clock)
        self.send_timestamped(home, TimestampedCall(remote, timestamp, call.relaxed))

    def send_timestamped(self, home: int, call: TimestampedCall) -> None:
        """Send a call to the home of its object."""
        if home == self.number:
            self.handle_timestamped(call)
        else:
            self.network.send(self.number, home, call)

    def cancel(self, waiter: int) -> None:
        """Cancel the call that a thread waits for."""
        thread = self.slots.get(waiter)
        call = thread.program[thread.position] if thread is not None else None
        if thread is None or not isinstance(call, TimedCall):
            super().cancel(waiter)
            return
        queue = self.queues.get(thread.worker.number, deque())
        for pending in list(queue)[1:]:
            if pending.waiter == waiter:
                queue.remove(pending)
                thread.woken(_CANCELLED)
                return
        answered = {reply.ticket for reply in self.acquiring.values()}
        if any(pending.waiter == waiter for pending in queue) or waiter in answered:
            return  # too late: it is releasing or acquiring
        home = self.objects[call.object].home
        self.send_timestamped(home, TimestampedCall(self.cancelling(call, waiter), None, True))

    # -- at the home of an object ------------------------------------------------------------------------

    def deliver(self, what: tuple[int, Any]) -> None:
        """Receive a message."""
        for kind, handler in (
            (TimestampedDeath, self.handle_worker_death),
            (TimestampedCall, self._call_arrived),
            (TimestampedReply, self._reply_arrived),
        ):
            if isinstance(what[1], kind):
                self.post((handler, what))
                return
        super().deliver(what)

    def _call_arrived(self, what: tuple[int, TimestampedCall]) -> None:
        if what[0] not in self.closed:
            self.handle_timestamped(what[1])

    def handle_timestamped(self, what: TimestampedCall) -> None:
        """Handle a call at the home of its object."""
        call, timestamp, relaxed = what
        if timestamp is not None:
            self.join_time(call.object, timestamp)
            self.clocks.arrives(call.object, timestamp.clock)
        if relaxed:
            self._relaxed.add((call.node, call.ticket))
        self.handle_call(call)

    def join_time(self, number: int, timestamp: Timestamp) -> None:
        """Join the time of a call into that of the object."""
        self.times.join(number, timestamp.time)

    def send_replies(self, replies: list[Reply]) -> None:
        """Send replies with the times of their objects."""
        for reply in replies:
            timestamp = None
            if (reply.node, reply.ticket) in self._relaxed:
                self._relaxed.discard((reply.node, reply.ticket))
            else:
                timestamp = Timestamp(self.times.of(reply.object), self.clocks.of(reply.object))
            answer = TimestampedReply(reply, timestamp)
            if reply.node == self.number:
                self.handle_reply(self.number, answer)
            elif reply.node not in self.closed:
                self.network.send(self.number, reply.node, answer)

    # -- replies to this node's workers ------------------------------------------------------------------

    def _reply_arrived(self, what: tuple[int, TimestampedReply]) -> None:
        if what[0] not in self.closed:
            self.handle_reply(*what)

    def handle_reply(self, sender: int, answer: TimestampedReply) -> None:
        """Wake the thread that waits for a reply; if it acquires, advance the time first."""
        reply, timestamp = answer
        thread = self.slots.get(reply.ticket)
        call: Operation | None = None
        if thread is not None and not thread.finished:
            call = thread.program[thread.position]
        if not isinstance(call, TimedCall) or thread is None or not thread.waiting:
            return  # the reply to the release of a lock, to a cancelled call or to a dead worker
        if timestamp is None or not acquires(call, reply.status):
            self.complete(reply)
            return
        thread.acquired = timestamp.clock
        self._tickets += 1
        self.acquiring[self._tickets] = reply
        text = f"acquires {time_text(timestamp.time)} as {self._tickets}"
        self.world.note(What.FENCE, self.number, self._tickets, 0, 0, text)
        self.acquire_memory(self._tickets, timestamp.time, releases(call))

    def acquire_memory(self, ticket: int, time: Time, has_released: bool) -> None:
        """Advance the node's vector time; ends with `Acquired`."""
        self.engine.fence.acquire(ticket, time, self.world.now)

    def do_acquired(self, effect: Acquired) -> None:
        """Wake the thread whose acquire is complete."""
        reply = self.acquiring.pop(effect.ticket, None)
        if reply is None:
            raise Violation(f"node {self.number}: {effect}, but nothing acquires as {effect.ticket}")
        thread = self.slots.get(reply.ticket)
        if thread is not None and not thread.worker.dead:
            self.complete(reply)
        self.collect()

    # -- deaths ------------------------------------------------------------------------------------------

    def _bury(self, worker: SimulatedWorker) -> None:
        """Drop the calls of a dead worker, and release its writes."""
        super()._bury(worker)
        self.queues.pop(worker.number, None)
        self._tickets += 1
        self.burying[self._tickets] = worker
        self.release_memory(self._tickets)

    def _report_death(self, worker: SimulatedWorker, time: Time) -> None:
        """Tell every home that a worker is dead."""
        clock: Clock = ()
        for thread in worker.threads:
            clock = joined(clock, self.clocks.release(thread.number))
        for node in sorted({each.home for each in self.objects.values()}):
            death = TimestampedDeath(worker.number, Timestamp(time, clock))
            if node == self.number:
                self.handle_worker_death((self.number, death))
            elif node not in self.closed:
                self.network.send(self.number, node, death)

    def handle_worker_death(self, what: tuple[int, TimestampedDeath]) -> None:
        """Remove a dead worker from the objects of this home."""
        node, death = what
        if node in self.closed:
            return
        for described in self.objects.values():
            if described.home == self.number:
                self.join_time(described.object, death.timestamp)
                self.clocks.arrives(described.object, death.timestamp.clock)
        self.send_replies(self.home.remove_worker(node, death.worker, self.world.now))
        self._add_missing_rank(node)

    def _add_missing_rank(self, node: int) -> None:
        self.missing[len(self.missing)] = node
        self.send_replies(self.home.set_missing_ranks(dict(self.missing)))

    def begin_job(self) -> None:
        """Start a new round, in which all ranks have a process."""
        self.missing.clear()
        self.send_replies(self.home.set_missing_ranks({}))

    def lost(self, number: int) -> None:
        """Learn that node 0 has declared a node dead."""
        super().lost(number)
        self.send_replies(self.home.remove_node(number, self.world.now))
        self._add_missing_rank(number)
