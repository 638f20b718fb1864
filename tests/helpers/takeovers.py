"""Synchronization objects with replicas: the manager's real `Sync` on nodes that crash and stop.

Each node runs two ranks, and a worker without a rank that is killed at some point.  In half of the runs,
replication starts while locks are lent and calls are in flight.  These rules must hold:

* Locks have one holder, who sees the vector time of the last release.  OWNER_DIED names a real death.
* Each addition to an atomic takes effect once, and semaphores neither gain nor lose units.
* All ranks that leave a barrier round get the same absent ranks.  Those are dead; all others have arrived.
* Every surviving program ends, and then every backup equals its leader.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from functools import partial
from types import SimpleNamespace
from unittest import mock

from msgspec.msgpack import encode

from dsm._native import ffi
from dsm.base.types import SyncObject
from dsm.errors import Status, WireError
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.replication.planning import plan, survives
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.sync.queue import WaitQueue
from dsm.protocol.sync.state import SyncState
from dsm.protocol.vector_time import at, covers, join
from dsm.protocol.wire.calls import ABSENCES_SHIFT, Cause, Op, Parties, cause_of, notify_word
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.header import unpack
from simulator.trace import What
from simulator.world import Violation, World

LOCK, CONDITION, RWLOCK, SEMAPHORE, BARRIER, CELL, EVENTS = range(1, 8)
UNITS, ROUNDS, TOKEN = 2, 3, 7
#: Ranks on each node; also the number of the worker that has no rank.
RANKS = 2
#: Longer than it ever takes to declare a node dead.
GRACE_S = 1000
COORDINATOR = -1


class TakeoverNode:
    """A manager."""

    def __init__(self, cluster, number):
        self.cluster, self.world, self.number = cluster, cluster.world, number
        self.running, self.epoch, self.nodes = True, 0, set(cluster.hosts)
        self.inboxes = defaultdict(deque)
        self.fence = Engine(number).fence
        self.replicator = Replicator(number, partial(self._send, "chain"), cluster.report_filled)
        self.links = {n: SimpleNamespace(node=n, send=partial(self._send, "sync", n)) for n in self.nodes}
        del self.links[number]
        ordering = Ordering(self.fence, self)
        self.sync = Sync(
            number, self.links, self._wake, self._timer, ordering, None, self.replicator, GRACE_S
        )
        self.workers = [TakeoverWorker(self, worker) for worker in range(RANKS + 1)]

    def later(self, delay, action, *arguments):
        self.world.after(delay, self._do, partial(action, *arguments))

    def _do(self, action):
        if self.running:
            action()

    def _timer(self, seconds, action):
        self.later(GRACE_S * 10**9 if seconds == GRACE_S else 3 * self.world.flight(), action)

    def _wake(self, waiter, status, result):
        self.workers[waiter].waiting = None
        self.later(self.world.pause(), self.workers[waiter].step, (status, result))

    def acquire_unreleased(self, target, then):
        self.acquire(target, then)

    def acquire(self, target, then):
        self.fence.time = join(self.fence.time, target)
        self.later(self.world.pause(), then)

    def _send(self, kind, node, *message):
        self.cluster.send(self.number, node, kind, *message)

    def read(self, sender):
        kind, message = self.inboxes[sender].popleft()
        if sender == COORDINATOR or sender in self.nodes:
            self.world.note(What.SYNC, self.number, sender, more=f"{kind} from {sender}")
            getattr(self, f"_on_{kind}")(sender, *message)

    def _on_chain(self, sender, message):
        self.replicator.receive(sender, message)

    def _on_sync(self, sender, header, payload):
        self.sync.message(self.links[sender], unpack(header), memoryview(payload or b""))

    def _on_ranks(self, sender, missing):
        self.sync.set_missing_ranks(missing)

    def _on_members(self, sender, epoch, nodes, group_config):
        if epoch > self.epoch:
            dead, self.epoch, self.nodes = self.nodes - nodes, epoch, nodes
            for node in nodes - {self.number}:
                self._send("members", node, epoch, nodes, group_config)
            for node in dead:
                del self.links[node]
            self.replicator.update(group_config)
            for node in dead:
                self.sync.remove_node(node)


class TakeoverWorker:
    """A worker with one thread.  Its program yields calls, and receives their status and result."""

    def __init__(self, node, number):
        self.node, self.number, self.cluster = node, number, node.cluster
        self.random = node.world.random
        self.rank = node.number * RANKS + number if number < RANKS else -1
        self.killed = self.done = False
        self.waiting = None
        self.program = self._program()

    @property
    def alive(self):
        return not self.killed and self.node.number in self.cluster.hosts

    def kill(self):
        if not self.killed:
            self.killed = True
            self.node.sync.remove_worker(self.number, self.rank, died=True)

    def step(self, answer=None):
        if self.killed:
            return
        try:
            op, number, a, b, may_cancel = self.waiting = call = self.program.send(answer)
        except StopIteration:
            self.done = True
            return
        self.node.sync.add_object(self.cluster.objects[number])
        self.node.sync.call(op, number, a, b, 0, self.number, self.number)
        if may_cancel:
            delay = self.random.choice((0, 2, 10)) * self.node.world.flight()
            self.node.later(delay, lambda: self.waiting is call and self.node.sync.cancel(self.number))

    def call(self, op, number, a=TOKEN, b=0, cancel=0):
        """Return the result, or None if the call was cancelled, which is tried with probability `cancel`."""
        status, result = yield op, number, a, b, self.random.random() < cancel
        if status == Status.OWNER_DIED:
            cause, node, _ = cause_of(result)
            killed = any(worker.killed for worker in self.cluster.nodes[node].workers)
            self._check(node not in self.cluster.hosts if cause is Cause.NODE_DIED else killed, "false death")
            self.cluster.released.pop(number, None)
        elif status == Status.CANCELLED:
            return None
        else:
            self._check(status == Status.OK, f"{op.name} ended with {Status(status).name}")
        return result

    def _check(self, condition, problem):
        if self.alive and not condition:
            raise Violation(f"worker {self.number} of node {self.node.number}: {problem}")

    def _program(self):
        for _ in range(8):
            if not self.node.epoch:  # only node 0 uses the lock, so that it borrows it
                yield from self._add() if self.node.number else self._lock()
        for round_ in range(ROUNDS):
            for _ in range(self.random.randrange(1, 5)):
                yield from self.random.choice((self._add, self._lock, self._rwlock, self._semaphore))()
            if self.rank >= 0:
                yield from self._barrier(round_)
                if self.number == 0:
                    yield from self.call(Op.EVENT_SET, EVENTS + round_)
                yield from self.call(Op.EVENT_WAIT, EVENTS + round_)

    def _add(self):
        self.cluster.begun += 1
        old = yield from self.call(Op.ATOMIC_ADD, CELL, 1)
        if old in self.cluster.added or old >= self.cluster.begun:  # also on a node that was declared dead
            raise Violation(f"an addition returned {old}")
        self.cluster.added.add(old)

    def _section(self, number, share):
        """Hold `share` of an object for a while."""
        holders, fence, node = self.cluster.holders[number], self.node.fence, self.node.number
        holders[self] = share
        self._check(sum(n for each, n in holders.items() if each.alive) <= 1, f"object {number} is overused")
        self._check(covers(fence.time, self.cluster.released.get(number, ())), "a release is not visible")
        if self.random.random() < 0.5:
            yield from self._add()
        if share == 1 and number != SEMAPHORE and self.alive:
            fence.time = join(fence.time, (0,) * node + (at(fence.time, node) + 1,))
            self.cluster.released[number] = fence.time
        del holders[self]

    def _lock(self):
        if (yield from self.call(Op.LOCK_ACQUIRE, LOCK, cancel=0.3)) is None:
            return
        yield from self._section(LOCK, 1)
        if self.node.epoch and self.random.random() < 0.5:  # a condition would prevent lending
            self.node.sync.add_object(self.cluster.objects[CONDITION])
            yield from self.call(Op.CONDITION_NOTIFY, LOCK, b=notify_word(CONDITION, 1))
            if (yield from self.call(Op.CONDITION_WAIT, LOCK, b=CONDITION, cancel=1)) is None:
                return
            yield from self._section(LOCK, 1)
        if self.random.random() < 0.5:
            self.node.sync.post(Op.LOCK_RELEASE, LOCK, TOKEN, 0, 0, self.number, self.number)
        else:
            yield from self.call(Op.LOCK_RELEASE, LOCK)

    def _rwlock(self):
        op, share = self.random.choice(((Op.RW_READ, 0.01), (Op.RW_WRITE, 1)))
        if (yield from self.call(op, RWLOCK, cancel=0.3)) is not None:
            yield from self._section(RWLOCK, share)
            yield from self.call(Op.RW_RELEASE, RWLOCK)

    def _semaphore(self):
        units = self.random.randint(1, UNITS)
        if (yield from self.call(Op.SEMAPHORE_ACQUIRE, SEMAPHORE, b=units, cancel=0.3)) is not None:
            yield from self._section(SEMAPHORE, units / UNITS)
            yield from self.call(Op.SEMAPHORE_RELEASE, SEMAPHORE, b=units)

    def _barrier(self, round_):
        cluster = self.cluster
        cluster.arrived[round_].add(self.rank)
        result = yield from self.call(Op.BARRIER_WAIT, BARRIER, b=Parties.RANKS)
        absent = yield from self.call(Op.BARRIER_ABSENT, BARRIER, result >> ABSENCES_SHIFT)
        self._check(cluster.absent.setdefault(round_, absent) == absent, "the ranks disagree")
        for rank in range(cluster.objects[BARRIER].value):
            if absent >> rank & 1:
                self._check(rank // RANKS not in cluster.hosts, f"living rank {rank} is absent")
            else:
                self._check(rank in cluster.arrived[round_], f"rank {rank} has not arrived")


class TakeoverCluster:
    """The nodes, a coordinator that never dies, and the facts against which the workers check."""

    #: Nodes that never fail.
    immortal = frozenset()

    def __init__(self, seed):
        self.world = World(seed)
        random = self.random = self.world.random
        count = random.choice((2, 3, 3, 4))
        self.hosts = dict.fromkeys(range(count), "host")
        self.group_config, self._epoch, self._doomed, self._missing = GroupConfig(), 0, set(), {}
        #: Link -> when its last message arrives.
        self._arrivals = Counter()
        self.begun, self.added, self.released, self.absent = 0, set(), {}, {}
        self.holders, self.arrived = defaultdict(dict), defaultdict(set)
        self.nodes = [TakeoverNode(self, number) for number in range(count)]
        kinds = [("lock", 0), ("condition", LOCK), ("rwlock", 0), ("semaphore", UNITS)]
        kinds += [("barrier", count * RANKS), ("atomic", 0), *[("event", 0)] * ROUNDS]
        self.objects = {}
        for number, (kind, value) in enumerate(kinds, 1):
            home = self.objects[LOCK].home if number == CONDITION else random.randrange(count)
            self.objects[number] = SyncObject(number, kind, kind, home, value, number == SEMAPHORE)

    def send(self, sender, node, kind, *message):
        world = self.world
        arrival = self._arrivals[sender, node] = max(self._arrivals[sender, node], world.now + world.flight())
        self.nodes[node].inboxes[sender].append((kind, message))
        self.nodes[node].later(arrival - world.now, self.nodes[node].read, sender)

    def report_filled(self, company, term):
        def arrived(_):
            if self.group_config.companies[company].term == term:
                self._decide(company)

        self.world.after(self.world.flight(), arrived)

    def _decide(self, filled=None):
        self.group_config = plan(self.group_config, self.hosts, filled)
        self._epoch += 1
        for node in self.hosts:
            self.send(COORDINATOR, node, "members", self._epoch, set(self.hosts), self.group_config)

    def _after(self, most, action, argument=None):
        self.world.after(self.random.randrange(most * self.world.timing.link_high), action, argument)

    def _enable(self, _):
        self.group_config = GroupConfig(self.random.choice((1, 1, 2)))
        self._decide()
        for most in (15, 30, 30, 100, 100):
            self._after(most, self._fail)

    def _stall(self, _):
        link = tuple(self.random.sample(range(len(self.nodes)), 2))
        self._arrivals[link] = max(self._arrivals[link], self.world.now + 40 * self.world.timing.link_high)

    def _fail(self, _):
        healthy = self.hosts.keys() - self._doomed
        node = self.nodes[self.random.choice(sorted(healthy))]
        if node.number in self.immortal or not survives(self.group_config, healthy - {node.number}):
            return
        kind = self.random.choice(("crash", "workers first", "stop too long", "still runs", "stop"))
        self.world.note(What.STOPPED, node.number, more=kind)
        if kind.startswith("stop"):
            self.world.stop(node, 20 * self.world.flight())
        if kind == "workers first" and all(self.nodes[each].epoch for each in self.hosts):
            for worker in node.workers:
                node.later(0, worker.kill)
            self._after(2, self._ranks_exited, node.number)
        node.running = kind != "crash"
        if kind != "stop":
            self._doomed.add(node.number)
            self._after(6, self._declare_dead, node.number)

    def _ranks_exited(self, node):
        self._missing = self._missing | {node * RANKS + worker: node for worker in range(RANKS)}
        for each in self.hosts:
            self.send(COORDINATOR, each, "ranks", self._missing)

    def _declare_dead(self, node):
        del self.hosts[node]
        self._decide()
        self._ranks_exited(node)

    def run(self):
        if self.random.random() < 0.5:
            self._enable(None)
            for node in self.nodes:
                node._on_members(COORDINATOR, self._epoch, set(self.hosts), self.group_config)
        else:
            for info in self.objects.values():
                if info.object != CONDITION:
                    self.nodes[info.home].sync.create(info)
            self._after(15, self._enable)
        for most in (10, 80):
            self._after(most, self._stall)
        for node in self.nodes:
            node.later(self.random.randrange(40) * self.world.flight(), node.workers[RANKS].kill)
            for worker in node.workers:
                node.later(self.world.pause(), worker.step)
        self.world.run(200_000)
        self._check_end()

    def _check_end(self):
        for node in map(self.nodes.__getitem__, self.hosts):
            if stuck := [worker.waiting for worker in node.workers if worker.alive and not worker.done]:
                raise Violation(f"calls on node {node.number} wait forever: {stuck}")
            for each in node.sync.describe():
                if each.holder or each.holders or each.waiting or each.lent >= 0:
                    raise Violation(f"still in use at the end: {each}")
                if each.name == "atomic" and not max(self.added, default=-1) < each.value <= self.begun:
                    raise Violation(f"the atomic is {each.value} after {self.begun} additions")
        for company in self.group_config.companies:
            leader, *backups = (self.nodes[node].sync.replicas.homes for node in company.chain)
            for backup in backups:
                if _contents(backup._copies[company.number]) != _contents(leader.led[company.number]):
                    raise Violation(f"the members of {company} differ")


def _comparable(value):
    if isinstance(value, ffi.CData):  # a record; its lists are attributes too
        return value.value, value.has_died, value.last_node, value.streak
    return value.save() if isinstance(value, WaitQueue) else value


def _contents(machine):
    """Return all attributes of a machine's objects, including any that `SyncState.SAVED` omits."""
    attributes = {
        (number, name): _comparable(value)
        for number, state in machine.home._states.items()
        for name, value in vars(state).items()
        if name not in ("operations", "_queues", "_may_lend", "_has_fast_path", "conditions")
        and not isinstance(value, SyncState)
    }
    return attributes, machine.times.save(), sorted(map(encode, machine.unacknowledged()))


def run_takeovers(seed: int) -> TakeoverCluster:
    """Run one seed; raise `Violation` if a rule does not hold."""
    cluster = TakeoverCluster(seed)
    step = cluster.random.choice((100, 1 << 20))
    with (
        mock.patch("dsm.protocol.sync.machine.PIECE_OBJECTS", 2),
        mock.patch("dsm.protocol.replication.replicator.FILL_STEP_BYTES", step),
    ):
        try:
            cluster.run()
        except WireError as error:
            raise Violation(str(error)) from error
    return cluster
