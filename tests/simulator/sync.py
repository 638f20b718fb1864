"""Programs that use synchronization objects and share memory under their protection, and the checks on them.

The homes of the objects are the real ones (`dsm.protocol.sync`); calls and replies travel on the simulated
links.  These rules must hold:

* **Locks and conditions** have one holder at a time.  A counter that is read and written in two instructions
  under the lock loses no update.  Waiting nodes are served within the promised bound.  A condition wakes no
  more threads than were notified.
* **Reader-writer locks** have one writer or any number of readers.
* **Semaphores** never have more units taken than they have.
* **Barriers** let no thread leave before all have arrived.  Then all threads read what was written before.
* **Events**: a thread that waited for one reads what was written before it was set.
* **Atomic cells** are linearizable: each old value of an addition is returned once, in an order that fits the
  times of the calls.
"""

from __future__ import annotations

from collections import deque
from random import Random
from typing import Any, NamedTuple

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions, SyncObject
from dsm.errors import Status
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.queue import LOCAL_HANDOVERS
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import NOTIFY_ALL, Op, SyncKind, notify_word
from simulator.cluster import Parts, Shape, SimulatedCluster
from simulator.network import SimulatedNetwork
from simulator.node import SimulatedNode
from simulator.program import SUCCESSOR, Access, Operation, ProgramCall, Touch
from simulator.thread import Thread
from simulator.trace import What
from simulator.worker import WorkerRegion
from simulator.world import Violation, World

_REGION = 1
_OK = int(Status.OK)
#: Tickets from here on belong to cancelling calls, whose replies no thread waits for.
_CANCEL_TICKETS = 1_000_000

#: Objects of `run_sync`.  The counter of a lock is on the page with the lock's number.
LOCKS, BARRIER, CELL = (1, 2), 3, 4
#: Objects of `run_objects`.
LOCK, RWLOCK, CONDITION, SEMAPHORE, BOUNDED = 1, 2, 3, 4, 5
UNITS = 2
#: In `run_objects`, thread t sets event EVENT + t after writing to page PUBLISHED + t.
EVENT, PUBLISHED = 10, 10


class SyncCall(ProgramCall):
    """A call of a synchronization object with its two operands."""

    __slots__ = ("a", "b", "object")

    def __init__(
        self, op: Op, number: int, a: int = 0, b: int = 0, *, timeout_ns: int = 0, skip: int = 0
    ) -> None:
        super().__init__(int(op), _REGION, 0, 1, False, timeout_ns, skip)
        self.object = number
        self.a = a
        self.b = b


class Expect(Touch):
    """A read that must return `value`."""

    __slots__ = ("value",)

    def __init__(self, access: Access, value: int) -> None:
        super().__init__(_REGION, (access,), 3)
        self.value = value


class RemoteCall(NamedTuple):
    """A call on its way to the home of its object."""

    op: int
    object: int
    node: int
    ticket: int
    owner: tuple[int, int]
    a: int
    b: int = 0


class SyncTruth:
    """The rules of the synchronization objects, and what they need to know."""

    def __init__(self, nodes: int) -> None:
        self._bound = (nodes - 1) * (LOCAL_HANDOVERS + 1)
        #: Lock -> the thread that holds it (a reader-writer lock: that writes under it).
        self.holder: dict[int, int] = {}
        #: Reader-writer lock -> the threads that read under it.
        self.readers: dict[int, set[int]] = {}
        #: Lock -> how often its counter was incremented.
        self.sections: dict[int, int] = {}
        #: Semaphore -> units that threads have taken.
        self.taken: dict[int, int] = {}
        #: Threads that were notified according to the homes, and threads that woke up.
        self.notified = self.woken = 0
        #: Atomic cell -> (begin, end, old value) of each addition.
        self.additions: dict[int, list[tuple[int, int, int]]] = {}
        #: Lock -> node -> tickets that wait at the home.
        self._waiting: dict[int, dict[int, deque[int]]] = {}
        #: (lock, node) -> how often other nodes got the lock while the node's first ticket waited.
        self._overtaken: dict[tuple[int, int], int] = {}
        #: Lock -> the node that it is lent to.
        self._lent: dict[int, int] = {}
        #: Barrier -> arrivals so far.
        self._arrived: dict[int, int] = {}
        #: (barrier, thread) -> how often the thread has arrived.
        self._times: dict[tuple[int, int], int] = {}

    def begins(self, thread: int, call: SyncCall) -> None:
        """Note that a thread makes a call."""
        number, op = call.object, call.kind
        if op == Op.RW_RELEASE and thread in self.readers.get(number, ()):
            self.readers[number].remove(thread)
        elif op in (Op.LOCK_RELEASE, Op.RW_RELEASE, Op.CONDITION_WAIT):
            if self.holder.pop(number, -1) != thread:
                raise Violation(f"thread {thread} releases lock {number}, which it does not hold")
            self.sections[number] = self.sections.get(number, 0) + 1
        elif op == Op.SEMAPHORE_RELEASE:
            self.taken[number] -= call.b
        elif op == Op.BARRIER_WAIT:
            self._arrived[number] = self._arrived.get(number, 0) + 1
            key = number, thread
            self._times[key] = self._times.get(key, 0) + 1

    def ends(self, thread: int, call: SyncCall, began: int, now: int, result: int, parties: int) -> None:
        """Check a call that was answered with OK."""
        number, op = call.object, call.kind
        if op in (Op.LOCK_ACQUIRE, Op.RW_READ, Op.RW_WRITE, Op.CONDITION_WAIT):
            if number in self.holder:
                raise Violation(f"threads {self.holder[number]} and {thread} both hold lock {number}")
            readers = self.readers.setdefault(number, set())
            if op == Op.RW_READ:
                readers.add(thread)
                return
            if readers:
                raise Violation(f"thread {thread} writes under lock {number} while {readers} read")
            self.holder[number] = thread
            self.woken += op == Op.CONDITION_WAIT
        elif op == Op.SEMAPHORE_ACQUIRE:
            self.taken[number] = taken = self.taken.get(number, 0) + call.b
            if taken > UNITS:
                raise Violation(f"{taken} units of semaphore {number} are taken; it has {UNITS}")
        elif op == Op.CONDITION_NOTIFY:
            self.notified += result
        elif op == Op.BARRIER_WAIT:
            times = self._times[number, thread]
            if self._arrived[number] < times * parties:
                raise Violation(f"thread {thread} leaves barrier {number} early, in round {times}")
        elif op == Op.ATOMIC_ADD:
            self.additions.setdefault(number, []).append((began, now, result))

    def at_home(self, call: RemoteCall, replies: list[Reply]) -> None:
        """Check whether the home of a lock serves waiting nodes in time."""
        number = call.object
        waiting = self._waiting.setdefault(number, {})
        if call.op == SyncKind.RETURN:
            self._lent.pop(number, None)
        elif call.op == Op.LOCK_ACQUIRE and self._lent.get(number) != call.node:
            waiting.setdefault(call.node, deque()).append(call.ticket)
        for reply in replies:
            queue = waiting.get(reply.node, deque())
            if reply.ticket not in queue:
                continue
            first = queue[0] == reply.ticket
            queue.remove(reply.ticket)
            if reply.lent:  # from now on, the node itself serves its waiting threads
                queue.clear()
                self._lent[number] = reply.node
            if first:
                self._overtaken[number, reply.node] = 0
            if reply.status != _OK:
                continue
            if not first:
                raise Violation(f"lock {number}: the threads of node {reply.node} are not served in order")
            for node, others in waiting.items():
                if others and node != reply.node:
                    key = number, node
                    self._overtaken[key] = self._overtaken.get(key, 0) + 1
                    if self._overtaken[key] > self._bound:
                        raise Violation(f"lock {number}: node {node} starves")

    def check_additions(self) -> None:
        """Check that the additions to each atomic cell are linearizable."""
        for number, done in self.additions.items():
            done.sort(key=lambda each: each[2])
            if [old for _, _, old in done] != list(range(len(done))):
                raise Violation(f"cell {number}: additions returned {[old for _, _, old in done]}")
            latest = 0
            for began, ended, old in done:
                latest = max(latest, began)
                if ended < latest:
                    raise Violation(f"cell {number}: {old} was returned before a smaller value was requested")

    def check_counters(self, locks: tuple[int, ...], pages: list[list[int]]) -> None:
        """Check that the counter under each lock has lost no update."""
        for lock in locks:
            counted, sections = pages[lock][0], self.sections.get(lock, 0)
            if counted != sections:
                raise Violation(f"the counter of lock {lock} is {counted} after {sections} sections")

    def check_rest(self) -> None:
        """Check that nothing is held after all programs have ended."""
        if self.woken > self.notified:
            raise Violation(f"{self.woken} threads woke up after {self.notified} notifications")
        if self.holder or any(self.readers.values()) or any(self.taken.values()):
            raise Violation(f"held at the end: {self.holder}, {self.readers}, {self.taken}")


class SyncNode(SimulatedNode):
    """A node that is the home of some objects."""

    #: Set by the run, the same for all nodes.
    sync_truth: SyncTruth

    def __init__(self, world: World, network: SimulatedNetwork, number: int, engine: Engine) -> None:
        super().__init__(world, network, number, engine)
        self.home = SyncHome()
        self.objects: dict[int, SyncObject] = {}
        self._cancels = 0

    def add_object(self, described: SyncObject) -> None:
        """Make an object known to this node."""
        self.objects[described.object] = described
        if described.home == self.number:
            self.home.create(described)

    def sync_call(self, what: tuple[SyncThread, SyncCall]) -> None:
        """Handle a worker's call of an object."""
        thread, call = what
        owner = thread.worker.number, thread.number
        self.send_call(RemoteCall(call.kind, call.object, self.number, thread.waiter, owner, call.a, call.b))

    def cancel(self, waiter: int) -> None:
        """Cancel the call that a thread waits for."""
        thread = self.slots.get(waiter)
        call = thread.program[thread.position] if thread is not None else None
        if isinstance(call, SyncCall):
            self.send_call(self.cancelling(call, waiter))
        elif thread is not None:
            super().cancel(waiter)

    def cancelling(self, call: SyncCall, waiter: int) -> RemoteCall:
        """Return the call that cancels another one."""
        self._cancels += 1
        ticket = _CANCEL_TICKETS + self._cancels
        return RemoteCall(int(Op.CANCEL), call.object, self.number, ticket, (0, 0), waiter)

    def deliver(self, what: tuple[int, Any]) -> None:
        """Receive a message."""
        if isinstance(what[1], RemoteCall):
            self.post((self.handle_call, what[1]))
        elif isinstance(what[1], Reply):
            self.post((self.complete, what[1]))
        else:
            super().deliver(what)

    def send_call(self, call: RemoteCall) -> None:
        """Send a call to the home of its object."""
        home = self.objects[call.object].home
        if home == self.number:
            self.handle_call(call)
        else:
            self.network.send(self.number, home, call)

    def handle_call(self, call: RemoteCall) -> None:
        """Handle a call at the home of its object."""
        self.world.note(What.SYNC, self.number, call.op, call.object, call.node, f"handles {call}")
        replies = self.home.request(
            call.op, call.object, call.node, call.ticket, call.owner, call.a, call.b, self.world.now
        )
        if self.objects[call.object].kind == "lock":
            self.sync_truth.at_home(call, replies)
        self.send_replies(replies)

    def send_replies(self, replies: list[Reply]) -> None:
        """Send replies to the nodes whose threads wait for them."""
        for reply in replies:
            if reply.node == self.number:
                self.complete(reply)
            else:
                self.network.send(self.number, reply.node, reply)

    def complete(self, reply: Reply) -> None:
        """Wake the thread that waits for a reply."""
        thread = self.slots.get(reply.ticket)
        if isinstance(thread, SyncThread) and thread.waiting:
            thread.result = reply.result
            thread.woken(reply.status)
        elif reply.ticket < _CANCEL_TICKETS:
            raise Violation(f"node {self.number}: no thread waits for {reply}")


class SyncThread(Thread):
    """A thread that calls synchronization objects."""

    node: SyncNode
    result = 0
    _began = 0

    def _call(self, call: ProgramCall, region: WorkerRegion) -> None:
        if not isinstance(call, SyncCall):
            super()._call(call, region)
            return
        what = f"thread {self.number}: {Op(call.kind).name} {call.object}"
        self.world.note(What.SYNC, self.node.number, self.number, call.kind, call.object, what)
        self.node.sync_truth.begins(self.number, call)
        self._began = self.world.now
        self.post(self.node.sync_call, (call,))
        if call.timeout_ns:
            self.world.after(call.timeout_ns, self._cancel, self.waiter)

    def _answered(self, call: ProgramCall) -> None:
        if isinstance(call, SyncCall) and self.status == _OK:
            parties = self.node.objects[call.object].value
            self.node.sync_truth.ends(self.number, call, self._began, self.world.now, self.result, parties)
        super()._answered(call)

    def _access(self, operation: Touch, region: WorkerRegion) -> None:
        super()._access(operation, region)
        if isinstance(operation, Expect) and not self.is_expected(self.register, operation.value):
            raise Violation(f"thread {self.number} reads {self.register}, not {operation.value}")

    def is_expected(self, found: int, expected: int) -> bool:
        """Whether a read after a barrier or an event returned the right value."""
        return found == expected


SYNC_PARTS = Parts(node=SyncNode, thread=SyncThread)
#: Default length of the programs.
ROUNDS = 6


def run_sync(
    seed: int, parts: Parts = SYNC_PARTS, *, rounds: int = ROUNDS, max_events: int = 400_000
) -> SimulatedCluster:
    """Run programs that use locks, a barrier and an atomic cell, and check them.

    Parameters
    ----------
    seed
        Determines everything.
    parts
        Classes of the simulation, derived from those of `SYNC_PARTS`.
    rounds
        Length of the programs.  Every other round ends at the barrier.
    max_events
        Events after which a run that has not ended counts as a livelock.

    Returns
    -------
    SimulatedCluster
        After all programs have ended.

    Raises
    ------
    Violation
        If a rule does not hold.
    """
    random = Random(seed)
    shape = Shape(random.choice((2, 2, 3, 4, 6)), random.randint(1, 3), random.choice((1, 2)))
    truth = SyncTruth(shape.nodes)
    cluster, programs = prepare(seed, random, shape, parts, truth, rounds)
    cluster.run_programs(programs, max_events, spread=20_000)
    truth.check_additions()
    truth.check_counters(LOCKS, cluster.truths[_REGION].pages)
    return cluster


def prepare(
    seed: int, random: Random, shape: Shape, parts: Parts, truth: SyncTruth, rounds: int
) -> tuple[SimulatedCluster, dict[int, list[Operation]]]:
    """Return a cluster with two locks, a barrier and an atomic cell, and the program of each thread."""
    cluster = _cluster(seed, shape, parts)
    threads = len(cluster.threads)
    objects = [
        SyncObject(number, kind, f"{kind} {number}", random.randrange(shape.nodes), value)
        for number, kind, value in (
            (LOCKS[0], "lock", 0),
            (LOCKS[1], "lock", 0),
            (BARRIER, "barrier", threads),
            (CELL, "atomic", 0),
        )
    ]
    _add_objects(cluster, objects, truth)
    return cluster, {number: _sync_program(random, number, threads, rounds) for number in range(threads)}


def _cluster(seed: int, shape: Shape, parts: Parts) -> SimulatedCluster:
    options = RegionOptions(nbytes=64 * 65536, page_size=65536, home="cyclic")
    shape.regions.append(RegionInfo(_REGION, options, ADDRESS_LOW, tuple(range(shape.nodes))))
    return SimulatedCluster(seed, shape, parts)


def _add_objects(cluster: SimulatedCluster, objects: list[SyncObject], truth: SyncTruth) -> None:
    for node in cluster.nodes:
        node.sync_truth = truth
        for described in objects:
            node.add_object(described)


def _increment(lock: int, random: Random) -> list[Operation]:
    """Return two instructions that add one to the counter of a lock."""
    return [
        Touch(_REGION, ((lock, 0, None),), 1),
        Touch(_REGION, ((lock, 0, SUCCESSOR),), 2, random.choice((0, 5_000))),
    ]


def _sync_program(random: Random, number: int, threads: int, rounds: int) -> list[Operation]:
    """Return a program of sections under locks, additions, and local barriers at the barrier."""
    program: list[Operation] = []
    for round_ in range(1, rounds + 1):
        for _ in range(random.randint(1, 5)):
            if random.random() < 0.4:
                program.append(SyncCall(Op.ATOMIC_ADD, CELL, 1))
                continue
            lock = random.choice(LOCKS)
            timeout_ns = random.choice((0, 0, 0, 20_000, 500_000))
            program += [
                SyncCall(Op.LOCK_ACQUIRE, lock, number, timeout_ns=timeout_ns, skip=3),
                *_increment(lock, random),
                SyncCall(Op.LOCK_RELEASE, lock, number),
            ]
        if round_ % 2 == 0:
            other = random.randrange(threads)
            program += [
                Touch(_REGION, ((10 + number, 1, round_),), 4),
                SyncCall(Op.BARRIER_WAIT, BARRIER, number, skip=2),
                Expect((10 + other, 1, None), round_),
                SyncCall(Op.BARRIER_WAIT, BARRIER, number),
            ]
    return program


def run_objects(
    seed: int, parts: Parts = SYNC_PARTS, *, rounds: int = ROUNDS, max_events: int = 400_000
) -> SyncTruth:
    """Run programs that use a reader-writer lock, a condition, semaphores and events, and check them.

    The parameters are those of `run_sync`; the result has the numbers of notified and woken threads.
    """
    random = Random(seed)
    shape = Shape(random.choice((2, 2, 3, 4)), random.randint(1, 3), random.choice((1, 2)))
    cluster, truth = _cluster(seed, shape, parts), SyncTruth(shape.nodes)
    threads = len(cluster.threads)
    _add_objects(cluster, _objects(random, shape.nodes, threads), truth)
    programs = {number: _object_program(random, number, threads, rounds) for number in range(threads)}
    cluster.run_programs(programs, max_events, spread=20_000)
    truth.check_rest()
    truth.check_counters((LOCK, RWLOCK), cluster.truths[_REGION].pages)
    return truth


def _objects(random: Random, nodes: int, threads: int) -> list[SyncObject]:
    homes = [random.randrange(nodes) for _ in range(BOUNDED + 1)]
    return [
        SyncObject(LOCK, "lock", "lock", homes[LOCK]),
        SyncObject(RWLOCK, "rwlock", "rwlock", homes[RWLOCK]),
        SyncObject(CONDITION, "condition", "condition", homes[LOCK], LOCK),
        SyncObject(SEMAPHORE, "semaphore", "semaphore", homes[SEMAPHORE], UNITS),
        SyncObject(BOUNDED, "semaphore", "bounded", homes[BOUNDED], UNITS, True),
        *(
            SyncObject(EVENT + number, "event", f"event {number}", random.randrange(nodes))
            for number in range(threads)
        ),
    ]


def _object_program(random: Random, number: int, threads: int, rounds: int) -> list[Operation]:
    """Return a program.  Every wait that depends on another thread may time out."""
    program: list[Operation] = []
    for _ in range(rounds):
        timeout_ns = random.choice((0, 0, 20_000, 500_000))
        match random.choice(("write", "read", "read", "units", "wait", "notify", "notify")):
            case "write":
                program += [
                    SyncCall(Op.RW_WRITE, RWLOCK, number, timeout_ns=timeout_ns, skip=3),
                    *_increment(RWLOCK, random),
                    SyncCall(Op.RW_RELEASE, RWLOCK, number),
                ]
            case "read":
                program += [
                    SyncCall(Op.RW_READ, RWLOCK, number, timeout_ns=timeout_ns, skip=2),
                    Touch(_REGION, ((RWLOCK, 0, None),), 3, random.choice((0, 5_000))),
                    SyncCall(Op.RW_RELEASE, RWLOCK, number),
                ]
            case "units":
                semaphore, units = random.choice((SEMAPHORE, BOUNDED)), random.randint(1, UNITS)
                program += [
                    SyncCall(Op.SEMAPHORE_ACQUIRE, semaphore, number, units, timeout_ns=timeout_ns, skip=2),
                    Touch(_REGION, ((8, 0, None),), 4, random.choice((0, 5_000))),
                    SyncCall(Op.SEMAPHORE_RELEASE, semaphore, number, units),
                ]
            case "wait":
                first = _increment(LOCK, random)
                wait = random.choice((30_000, 800_000))
                program += [
                    SyncCall(Op.LOCK_ACQUIRE, LOCK, number, timeout_ns=timeout_ns, skip=6),
                    *first,
                    SyncCall(Op.CONDITION_WAIT, LOCK, number, CONDITION, timeout_ns=wait, skip=3),
                    *_increment(LOCK, random),
                    SyncCall(Op.LOCK_RELEASE, LOCK, number),
                ]
            case _:
                count = random.choice((1, 1, 2, NOTIFY_ALL))
                program += [
                    SyncCall(Op.LOCK_ACQUIRE, LOCK, number, timeout_ns=timeout_ns, skip=4),
                    *_increment(LOCK, random),
                    SyncCall(Op.CONDITION_NOTIFY, LOCK, number, notify_word(CONDITION, count)),
                    SyncCall(Op.LOCK_RELEASE, LOCK, number),
                ]
    other = random.randrange(threads)
    program += [
        Touch(_REGION, ((PUBLISHED + number, 1, 7 + number),), 5),
        SyncCall(Op.EVENT_SET, EVENT + number, number),
        SyncCall(Op.EVENT_WAIT, EVENT + other, number),
        Expect((PUBLISHED + other, 1, None), 7 + other),
    ]
    return program
