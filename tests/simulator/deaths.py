"""Programs that use locks, a barrier and an atomic cell while workers die, and the checks on the survivors.

* The next holder of a lock learns that the last one died or left the data inconsistent.  No thread learns of
  a death that did not happen.
* The counter under a lock equals the number of completed sections, or is one more if a dead holder had
  incremented it.
* A barrier breaks only after a death, and then for all: no thread waits forever.

In half of the runs, the barrier belongs to all ranks (each worker is a rank), and a worker may die at any
time. In the others, a worker belongs to the barrier once it has met the others there, and dies only after
that.
"""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple

from dsm.errors import Status
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Op
from simulator.cluster import Parts, Shape, SimulatedCluster
from simulator.program import ProgramCall
from simulator.sync import LOCKS, ROUNDS, RemoteCall, SyncCall, SyncNode, SyncThread, SyncTruth, prepare
from simulator.truth import Truth
from simulator.worker import SimulatedWorker
from simulator.world import Violation

_OK, _BROKEN, _OWNER_DIED = int(Status.OK), int(Status.BROKEN), int(Status.OWNER_DIED)
#: How often a thread that learns of a dead holder releases the lock without repairing the data.
_LEAVES_INCONSISTENT = 0.3


class WorkerDied(NamedTuple):
    """A message from a node to every home: this worker is dead."""

    node: int
    worker: int


class RanksMissing(NamedTuple):
    """A message from node 0 to every home: the ranks without a process, and where they were."""

    missing: dict[int, int]


class MortalTruth(SyncTruth):
    """The rules that hold while workers die.  The order of waiting threads is checked only without deaths."""

    def __init__(self, nodes: int) -> None:
        super().__init__(nodes)
        self.memory: Truth
        #: Locks whose last holder died, or left the data inconsistent.
        self.inconsistent: set[int] = set()
        self.deaths = 0
        #: How often a thread learned of a dead holder, and of a broken barrier.
        self.told = self.broken = 0
        #: Additions by dead threads, whose results no thread received.
        self.unknown_additions = 0
        #: How often a thread has left the barrier together with all others.
        self.met = 0

    def at_home(self, call: RemoteCall, replies: list[Reply]) -> None:
        """Check nothing."""

    def acquired(self, thread: int, lock: int, told: bool) -> None:
        """Check a thread that has acquired a lock, and was `told` or not that its last holder died."""
        if lock in self.holder:
            raise Violation(f"threads {self.holder[lock]} and {thread} both hold lock {lock}")
        self.holder[lock] = thread
        if lock in self.inconsistent and not told:
            raise Violation(f"thread {thread} acquired lock {lock} and did not learn that its holder died")
        self.inconsistent.discard(lock)
        if told:
            if not self.deaths:
                raise Violation(f"thread {thread} was told of a dead holder of lock {lock}; no worker died")
            self.told += 1
            self.sections[lock] = self.check_counter(lock, 1)

    def left_inconsistent(self, thread: int, lock: int) -> None:
        """Note that a thread releases a lock without having repaired the data."""
        if self.holder.pop(lock) != thread:
            raise Violation(f"thread {thread} releases lock {lock}, which it does not hold")
        self.inconsistent.add(lock)

    def check_counter(self, lock: int, more: int) -> int:
        """Return a lock's counter, which may exceed the number of completed sections by `more`."""
        counted, sections = self.memory.pages[lock][0], self.sections.get(lock, 0)
        if not sections <= counted <= sections + more:
            raise Violation(f"the counter of lock {lock} is {counted} after {sections} sections")
        return counted

    def dies(self, worker: SimulatedWorker) -> None:
        """Note that a worker dies with all its threads."""
        self.deaths += 1
        for thread in worker.threads:
            for lock in [lock for lock, holder in self.holder.items() if holder == thread.number]:
                del self.holder[lock]
                self.inconsistent.add(lock)
            for call in thread.program[thread.position : thread.position + 1]:
                self.unknown_additions += isinstance(call, SyncCall) and call.kind == Op.ATOMIC_ADD

    def check_additions(self) -> None:
        """Check that all old values differ, and that only values returned to dead threads are missing."""
        for number, done in self.additions.items():
            values = sorted(old for _, _, old in done)
            if len(set(values)) < len(values) or values[-1] >= len(values) + self.unknown_additions:
                raise Violation(
                    f"cell {number}: additions returned {values}, and {self.unknown_additions} are unknown"
                )


class MortalNode(SyncNode):
    """A node that reports dead workers to every home, as a manager does."""

    sync_truth: MortalTruth
    #: Whether the parties of the barrier are the ranks of the job.
    of_ranks = False

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        #: Tickets of dead threads, whose replies may still arrive.
        self._dead_tickets: set[int] = set()
        #: On node 0: the ranks without a process, and where they were.
        self._missing: dict[int, int] = {}

    def sync_call(self, what: tuple[SyncThread, SyncCall]) -> None:
        """Handle a worker's call of an object, unless the worker is known to be dead."""
        thread, call = what
        if thread.waiter not in self.slots:
            return
        b = self.of_ranks if call.kind == Op.BARRIER_WAIT else thread.leaves_inconsistent
        owner = thread.worker.number, thread.number
        self.send_call(RemoteCall(call.kind, call.object, self.number, thread.waiter, owner, call.a, int(b)))

    def deliver(self, what: tuple[int, Any]) -> None:
        """Receive a message."""
        if isinstance(what[1], WorkerDied | RanksMissing):
            self.post((self.handle_death, what[1]))
        else:
            super().deliver(what)

    def _bury(self, worker: SimulatedWorker) -> None:
        self._dead_tickets |= {waiter for waiter, thread in self.slots.items() if thread.worker is worker}
        super()._bury(worker)
        self.send_to_all(WorkerDied(self.number, worker.number))

    def send_to_all(self, message: WorkerDied | RanksMissing) -> None:
        """Send a message to every home."""
        for node in range(len(self.network.nodes)):
            if node == self.number:
                self.handle_death(message)
            else:
                self.network.send(self.number, node, message)

    def handle_death(self, message: WorkerDied | RanksMissing) -> None:
        """Tell this node's objects about a dead worker or about missing ranks."""
        if isinstance(message, RanksMissing):
            self.send_replies(self.home.set_missing_ranks(message.missing))
            return
        self.send_replies(self.home.remove_worker(message.node, message.worker, self.world.now))
        if self.number == 0:
            self._missing[len(self._missing)] = message.node
            self.send_to_all(RanksMissing(dict(self._missing)))

    def complete(self, reply: Reply) -> None:
        """Wake the thread that waits for a reply, unless it is dead."""
        thread = self.slots.get(reply.ticket)
        if reply.ticket not in self._dead_tickets and not (thread is not None and thread.worker.dead):
            super().complete(reply)


class MortalThread(SyncThread):
    """A thread that continues after it has learned of a death."""

    node: MortalNode
    #: It holds the lock of a dead holder, and will release it without repairing the data.
    leaves_inconsistent = False

    def _call(self, call: ProgramCall, region: Any) -> None:
        if self.leaves_inconsistent and call.kind == Op.LOCK_RELEASE:
            self.node.sync_truth.left_inconsistent(self.number, call.object)
            self._began = self.world.now
            self.post(self.node.sync_call, (call,))
            return
        self.leaves_inconsistent = False
        super()._call(call, region)

    def _answered(self, call: ProgramCall) -> None:
        if not isinstance(call, SyncCall):
            super()._answered(call)
            return
        truth = self.node.sync_truth
        if self.status in (_OK, _OWNER_DIED) and call.kind == Op.LOCK_ACQUIRE:
            told = self.status == _OWNER_DIED
            truth.acquired(self.number, call.object, told)
            if told:
                self.leaves_inconsistent = self.world.random.random() < _LEAVES_INCONSISTENT
            # A thread that leaves the data inconsistent does not touch it.
            self._continue(2 if self.leaves_inconsistent else 0)
        elif self.status == _BROKEN and call.kind == Op.BARRIER_WAIT:
            if not truth.deaths:
                raise Violation(f"thread {self.number}: the barrier broke although no worker died")
            truth.broken += 1
            self._continue(call.skip)
        else:
            truth.met += self.status == _OK and call.kind == Op.BARRIER_WAIT
            super()._answered(call)

    def _continue(self, skip: int) -> None:
        self.node.release(self.waiter)
        self.waiter = 0
        self.position += skip
        self._next()

    def is_expected(self, found: int, expected: int) -> bool:
        """Whether a read after the barrier returned a value of this round, or of a later one.

        A thread for which the barrier broke goes on to the next round while others still read.
        """
        return found >= expected


class RankNode(MortalNode):
    """A node in a run whose barrier belongs to all ranks."""

    of_ranks = True


MORTAL_PARTS = Parts(node=MortalNode, thread=MortalThread)
RANK_PARTS = Parts(node=RankNode, thread=MortalThread)


def run_deaths(
    seed: int, parts: Parts | None = None, *, rounds: int = ROUNDS, max_events: int = 400_000
) -> SimulatedCluster:
    """Run the programs of `run_sync` while workers die, and check the survivors.

    The parameters are those of `run_sync`; by default, the seed chooses `MORTAL_PARTS` or `RANK_PARTS`.
    """
    random = Random(seed)
    shape = Shape(random.choice((2, 2, 3, 4)), random.randint(1, 3), random.choice((1, 2)))
    if parts is None:
        parts = random.choice((MORTAL_PARTS, RANK_PARTS))
    truth = MortalTruth(shape.nodes)
    cluster, programs = prepare(seed, random, shape, parts, truth, rounds)
    truth.memory = next(iter(cluster.truths.values()))
    workers = [worker for node in cluster.nodes for worker in node.workers]
    for worker in random.sample(workers, random.randint(1, min(3, len(workers) - 1))):
        cluster.world.after(random.randrange(1, 3_000_000), _kill, (cluster, truth, worker))
    cluster.run_programs(programs, max_events, spread=20_000)
    truth.check_additions()
    for lock in LOCKS:
        truth.check_counter(lock, int(lock in truth.inconsistent))
    return cluster


def _kill(what: tuple[SimulatedCluster, MortalTruth, SimulatedWorker]) -> None:
    """Kill a worker as soon as the others know that it belongs to the barrier."""
    cluster, truth, worker = what
    if all(thread.finished for thread in cluster.threads):
        return
    if not worker.node.of_ranks and truth.met < len(cluster.threads) and not truth.deaths:
        cluster.world.after(cluster.world.now, _kill, what)  # wait twice as long: a hold time may be long
        return
    truth.dies(worker)
    worker.die()
