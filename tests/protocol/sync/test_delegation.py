"""Delegated locks, semaphores and atomics behave exactly like those that stay in Python.

Two simulated clusters follow one random schedule.  One uses the real cells and the real hooks in C, the other
only Python.  After every step, both must have sent the same messages and woken the same threads.  A worker
changes a cell with one instruction, so a death between two steps stands for a death at any instruction.
"""

import ctypes
import inspect
import os
import random
import struct
import subprocess
import textwrap
from collections import Counter, deque
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsm import _native
from dsm._native import OP_NO_REPLY, ffi
from dsm.base.types import MAX_UNITS, SyncObject
from dsm.errors import Status
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.sync.delegation import PLACES
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.sync import lock as lock_module
from dsm.protocol.wire.calls import WORD_MASK, Op, notify_word
from dsm.protocol.wire.header import HEADER_BYTES, Family, pack, unpack
from helpers import lockmutants
from helpers.matrix import repeats

NATIVE = Path(_native.__file__).parent
NODES, WORKERS, STEPS, SLOT = 3, 3, 500, 5
#: Both locks have their home on node 0, and compete for one place.
LOCKS = (7, 7 + PLACES)
ACQUIRE, RELEASE = Op.LOCK_ACQUIRE, Op.LOCK_RELEASE | OP_NO_REPLY
ATOMIC, SEMAPHORE, BOUNDED, EVENT, CONDITION = range(20, 25)
OBJECTS = [
    *(SyncObject(lock, "lock", str(lock), 0) for lock in LOCKS),
    SyncObject(ATOMIC, "atomic", "atomic", 0, -1),
    SyncObject(SEMAPHORE, "semaphore", "semaphore", 0, 2),
    SyncObject(BOUNDED, "semaphore", "bounded", 0, 4, True),
    SyncObject(EVENT, "event", "event", 0),
]
ATOMIC_OPS = [op for op in Op if op.name.startswith("ATOMIC")]
#: Calls expire after this many ticks.
TIMEOUT_TICKS = 2


def compile_hooks(folder, right="", wrong=""):
    for name in ("manager/sync/fast_sync.c", "manager/sync/records.c", "common/cell.h"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text((NATIVE / name).read_text().replace(right, wrong))
    source, built = Path(__file__).with_name("sync_hooks.c"), folder / "hooks.so"
    flags = "-shared", "-fPIC", f"-I{folder}", f"-I{NATIVE}"
    subprocess.run(["gcc", *flags, source, folder / "manager/sync/records.c", "-o", built], check=True)
    return ctypes.CDLL(str(built))


@pytest.fixture(autouse=True)
def restore_streak(monkeypatch):
    """Each schedule sets its own streak."""
    monkeypatch.setattr(lock_module, "LOAN_STREAK", lock_module.LOAN_STREAK)


@pytest.fixture(scope="module")
def hooks(tmp_path_factory):
    return compile_hooks(tmp_path_factory.mktemp("hooks"))


class Node:
    """One manager; without `hooks`, it delegates nothing."""

    def __init__(self, number, hooks):
        self.number, self.hooks = number, hooks
        self.woken, self.sent, self.timers, self.releases = [], [], deque(), deque()
        self.outgoing = {other: deque() for other in range(NODES) if other != number}
        self.links = {
            other: SimpleNamespace(send=lambda header, _=None, other=other: self.send(other, header))
            for other in self.outgoing
        }
        self.fence = Engine(number).fence
        ordering = Ordering(self.fence, driver=None)
        ordering.release_now = self.releases.append
        self.sync = Sync(
            number, self.links, self.wake, lambda _, do: self.timers.append(do), ordering, TIMEOUT_TICKS
        )
        if hooks:
            with open(os.memfd_create("control_block"), "wb") as control_block:
                control_block.truncate(_native.node_control_block_bytes())
                path = self.sync.delegation.start(control_block.fileno())
            self.path = ctypes.c_void_p(int(ffi.cast("uintptr_t", path)))
            self.callbacks = (
                ctypes.CFUNCTYPE(None, *[ctypes.c_uint32] * 3, ctypes.c_uint64)(
                    lambda worker, slot, *answer: self.wake(worker << SLOT_BITS | slot, *answer)
                ),
                ctypes.CFUNCTYPE(None, ctypes.c_uint32, ctypes.c_void_p)(
                    lambda node, header: self.send(node, ctypes.string_at(header, HEADER_BYTES))
                ),
            )
        for info in OBJECTS:
            self.sync.add_object(info)
            if number == 0:
                self.sync.create(info)
        self.sync.delegation.is_running = True  # both kinds of home lend locks to themselves

    def wake(self, waiter, status=Status.OK, result=0):
        assert waiter % (1 << SLOT_BITS) == SLOT
        self.woken.append((waiter >> SLOT_BITS, status, result))

    def send(self, node, header):
        self.outgoing[node].append(header)
        fields = unpack(header)
        self.sent.append((node, fields[2:10], fields[3] == Op.CANCEL or fields[11:]))  # tickets differ

    def offer(self, hook, *item):
        self.sync.delegation.delegate()
        self.hooks.surround(*self.callbacks, sum(1 << node for node in self.links))
        return hook(self.path, *item)

    def call(self, op, number, worker, a, b, c=0):
        serve = self.sync.post if op & OP_NO_REPLY else self.sync.call
        serve(op, number, a, b, c, worker << SLOT_BITS | SLOT, worker)

    def receive(self, sender, header):
        self.sync.message(SimpleNamespace(node=sender), unpack(header), memoryview(b""))

    def status(self):
        def who(party):
            return party and (party.node, party.worker, party.token)

        described = [*self.sync.describe(), *self.sync.describe_lent()]
        return [
            (
                it.object,
                who(it.holder),
                [*map(who, it.waiting)],
                [*map(who, it.holders)],
                it.value,
                it.damaged,
                it.lent,
            )
            for it in described
        ]


class Schedule:
    """Applies random steps to both clusters.  Each worker has one thread, which uses one lock at a time."""

    def __init__(self, seed, hooks):
        self.random, self.hooks = random.Random(seed), hooks
        lock_module.LOAN_STREAK = (2, 2, 3, 5)[seed % 4]
        self.pairs = {number: (Node(number, hooks), Node(number, None)) for number in range(NODES)}
        #: Calls that the managers have yet to read from the slots.
        self.posted = {number: deque() for number in range(NODES)}
        self.waiting, self.holding, self.tokens, self.counts = {}, {}, Counter(), Counter()
        self.locks = LOCKS[: self.random.randint(1, 2)]
        self.activity = [self.random.choice((0.02, 1)) for _ in range(NODES)]

    def run(self):
        common = {self.work: 30, self.read_slot: 25, self.deliver: 40, self.finish_release: 4, self.rest: 20}
        rare = {self.cancel: 2, self.time_out: 2, self.kill_worker: 1, self.compare_status: 1}
        rare |= {self.tick: 1, self.kill_node: 0.1, self.start_ordering: 0.1}
        self.trouble = self.random.choice((0, 1, 1))
        steps = common | {step: weight * self.trouble for step, weight in rare.items()}
        for step in self.random.choices([*steps], [*steps.values()], k=STEPS * (3 - 2 * self.trouble)):
            number = self.random.choice([*self.pairs])
            step(number, self.random.randrange(WORKERS))
            self.compare()
        for number in self.pairs:
            self.compare_status(number, 0)
        return self.counts

    def compare(self):
        for number, (fast, plain) in self.pairs.items():
            assert (sorted(fast.woken), fast.sent) == (sorted(plain.woken), plain.sent)
            for worker, status, _ in fast.woken:
                lock = self.waiting.pop((number, worker))
                if lock in LOCKS and status in (Status.OK, Status.OWNER_DIED):
                    assert lock not in self.holding.values()
                    self.holding[number, worker] = lock
            fast.woken, fast.sent, plain.woken, plain.sent = [], [], [], []

    def compare_status(self, number, _):
        fast, plain = self.pairs[number]
        assert fast.status() == plain.status()

    def work(self, number, worker):
        (fast, plain), thread = self.pairs[number], (number, worker)
        if thread in self.holding:
            op, lock, b = RELEASE, self.holding.pop(thread), int(self.random.random() < 0.05 * self.trouble)
        elif thread not in self.waiting and self.random.random() < self.activity[number]:
            op, lock = ACQUIRE, self.waiting.setdefault(thread, self.random.choice(self.locks))
            b = int(self.random.random() < 0.1)
        else:
            return
        call = (op, lock, worker, self.tokens[thread] + 1, b, 0)
        if (b and op == RELEASE) or not self.hooks.try_cell(fast.path, op == ACQUIRE, *call[1:4]):
            self.posted[number].append(call)
            return
        self.counts["cell"] += 1
        plain.call(*call)
        if op == ACQUIRE:
            fast.wake(worker << SLOT_BITS | SLOT)

    def handled_in_c(self, node, hook, *item):
        """Offer most items to C.  The others stand for items behind one that was left to Python."""
        handled = self.random.random() < 0.9 and node.offer(hook, *item)
        self.counts[hook.__name__, node.number == 0] += handled
        return handled

    def read_slot(self, number, _):
        if self.posted[number]:
            fast, plain = self.pairs[number]
            op, target, worker, a, b, c = call = self.posted[number].popleft()
            plain.call(*call)
            event = struct.pack("8Q", worker, SLOT, op, target, a, b, c, 0)
            if not self.handled_in_c(fast, self.hooks.offer_event, event):
                fast.call(*call)

    def read_slots(self, number):
        while self.posted[number]:
            self.read_slot(number, 0)
        self.compare()

    def deliver(self, number, _):
        senders = [other for other, pair in self.pairs.items() if pair[0].outgoing.get(number)]
        if senders:
            (fast, plain), sender = self.pairs[number], self.random.choice(senders)
            header, plain_header = (node.outgoing[number].popleft() for node in self.pairs[sender])
            plain.receive(sender, plain_header)
            if not self.handled_in_c(fast, self.hooks.offer_message, sender, header):
                fast.receive(sender, header)

    def rest(self, number, _):
        self.pairs[number][0].sync.delegation.delegate()

    def finish_release(self, number, _):
        for node in self.pairs[number]:
            if node.releases:
                node.releases.popleft()()

    def time_out(self, number, _):
        for node in self.pairs[number]:
            if node.timers:
                node.timers.popleft()()

    def tick(self, number, _):
        for node in self.pairs[number]:
            node.sync.expire_calls()

    def cancel(self, number, worker):
        self.read_slots(number)
        for node in self.pairs[number]:
            node.sync.cancel(worker << SLOT_BITS | SLOT, self.waiting.get((number, worker), LOCKS[0]))

    def forget(self, thread):
        self.waiting.pop(thread, None)
        self.holding.pop(thread, None)
        self.tokens[thread] += 1

    def kill_worker(self, number, worker):
        self.read_slots(number)
        self.forget((number, worker))
        for node in self.pairs[number]:
            node.sync.remove_worker(worker, 0, True)

    def kill_node(self, number, _):
        if len(self.pairs) < NODES:
            return
        del self.pairs[number]
        for worker in range(WORKERS):
            self.forget((number, worker))
        for pair in self.pairs.values():
            for node in pair:
                del node.links[number]
                node.sync.remove_node(number)

    def start_ordering(self, *_):
        for pair in self.pairs.values():
            for node in pair:
                node.fence.time = (1,)


class AtomicSchedule(Schedule):
    """The threads use an atomic instead of locks."""

    def work(self, number, worker):
        if (number, worker) not in self.waiting:
            op, target, *operands = self.choose(number, worker)
            self.waiting[number, worker] = target
            self.posted[number].append((op, target, worker, *operands))

    def choose(self, number, worker):
        a, b = self.random.choices((0, 1, 2, 2**63, WORD_MASK), k=2)
        return self.random.choice(ATOMIC_OPS), ATOMIC, a, b, self.random.randrange(2)

    def cancel(self, number, worker):
        """Workers cancel only the calls that wait for other threads."""


class SemaphoreSchedule(AtomicSchedule):
    """The threads use semaphores, sometimes with invalid numbers of units."""

    def choose(self, number, worker):
        op = self.random.choices((Op.SEMAPHORE_ACQUIRE, Op.SEMAPHORE_RELEASE), (2, 3))[0]
        units = self.random.choices((1, 2, 0, 5, MAX_UNITS), (40, 20, 1, 1, self.trouble))[0]
        target = (SEMAPHORE, BOUNDED)[len(self.locks) - 1]
        return op, target, self.tokens[number, worker] + 1, units, 0

    cancel = Schedule.cancel


class EventSchedule(AtomicSchedule):
    """The threads use an event."""

    def choose(self, number, worker):
        op = self.random.choice([op for op in Op if op.name.startswith("EVENT")])
        return op, EVENT, self.tokens[number, worker] + 1, 0, 0

    cancel = Schedule.cancel


class ConditionSchedule(Schedule):
    """The holder of the lock may wait for a notification, or send one."""

    def __init__(self, seed, hooks):
        super().__init__(seed, hooks)
        self.locks = LOCKS[:1]
        info = SyncObject(CONDITION, "condition", "condition", 0, LOCKS[0])
        for number, pair in self.pairs.items():
            for node in pair:
                node.sync.add_object(info)
                if number == 0:
                    node.sync.create(info)

    def work(self, number, worker):
        thread, chance = (number, worker), self.random.random()
        if thread in self.waiting:
            return
        if thread not in self.holding or chance > 0.5:
            super().work(number, worker)
            return
        if chance < 0.1:
            op, b, self.waiting[thread] = Op.CONDITION_WAIT, CONDITION, self.holding.pop(thread)
        else:
            op, b, self.waiting[thread] = Op.CONDITION_NOTIFY, notify_word(CONDITION, 1), CONDITION
        self.posted[number].append((op, LOCKS[0], worker, self.tokens[thread] + 1, b, 0))

    def cancel(self, number, worker):
        if self.waiting.get((number, worker)) != CONDITION:
            super().cancel(number, worker)


SCHEDULES = {"lock": Schedule, "atomic": AtomicSchedule, "semaphore": SemaphoreSchedule}
SCHEDULES |= {"event": EventSchedule, "condition": ConditionSchedule}


def run_seeds(hooks, count, kind="lock"):
    return sum((SCHEDULES[kind](seed, hooks).run() for seed in range(count)), Counter())


def test_delegated_locks_behave_like_the_others(hooks):
    counts = run_seeds(hooks, repeats(800))
    assert len(counts) == 5 and min(counts.values()) > 100, "cells and both hooks, at the home and elsewhere"


@pytest.mark.parametrize("kind", ["atomic", "semaphore", "event", "condition"])
def test_other_delegated_objects_behave_like_the_others(hooks, kind):
    counts = run_seeds(hooks, repeats(150), kind)
    assert len(counts) == 4 and min(counts.values()) > 100, "both hooks, at the home and elsewhere"


@pytest.mark.parametrize("bug", lockmutants.locks.values(), ids=lockmutants.locks)
def test_a_deliberate_bug_is_found(hooks, monkeypatch, tmp_path, bug):
    if bug.method:
        function, changed = getattr(bug.kind, bug.method), {}
        source = textwrap.dedent(inspect.getsource(function)).replace(bug.right, bug.wrong)
        exec(source, function.__globals__, changed)
        monkeypatch.setattr(bug.kind, bug.method, changed[bug.method])
    else:
        hooks = compile_hooks(tmp_path, bug.right, bug.wrong)
    with pytest.raises((AssertionError, KeyError)):
        run_seeds(hooks, 400, bug.uses)


@pytest.mark.parametrize(
    "field", [{"count": 256}, {"flags": 1}, {"length": 6}, {"region": 8}, {"request": 0}]
)
def test_c_leaves_unusual_calls_to_python(hooks, field):
    home = Node(0, hooks)
    home.call(ACQUIRE, LOCKS[0], 0, 1, 0)
    usual = {"flags": 0, "node": 1, "epoch": 0, "length": 0, "region": LOCKS[0], "count": 0, "request": 1}
    usual |= {"page": 1, "value": 0}
    for fields, handled in ((usual | field, False), (usual, True)):
        header = pack(Family.SYNC, ACQUIRE, **fields)
        assert home.offer(hooks.offer_message, 1, header) == handled


@pytest.mark.parametrize(
    ("tight_nodes", "backing_off"), [((1, 2), [16, 33]), ((1,), [])], ids=["convoy", "one tight loop"]
)
def test_a_thread_in_a_convoy_is_asked_to_back_off(hooks, tight_nodes, backing_off):
    home = Node(0, hooks)
    home.call(ACQUIRE, LOCKS[0], 0, 1, 0)
    home.call(RELEASE, LOCKS[0], 0, 1, 0)
    results = []
    for node in (1, 2) * 20:
        for op, ticket, b in ((Op.LOCK_ACQUIRE, 1, node in tight_nodes), (Op.LOCK_RELEASE, 0, 0)):
            header = pack(Family.SYNC, op, 0, node, 0, 0, LOCKS[0], 0, ticket, 1, b)
            assert home.offer(hooks.offer_message, node, header)
        results.append(unpack(home.outgoing[node].pop())[-1])
    assert [grant for grant, result in enumerate(results) if result] == backing_off


@pytest.mark.parametrize("target", [ATOMIC, SEMAPHORE])
def test_c_leaves_the_operations_of_other_kinds_to_python(hooks, target):
    home = Node(0, hooks)
    home.call(Op.ATOMIC_LOAD, target, 0, 0, 0)
    valid = ATOMIC_OPS if target == ATOMIC else [Op.SEMAPHORE_ACQUIRE, Op.SEMAPHORE_RELEASE]
    for op in range(256):
        header = pack(Family.SYNC, op, 0, 1, 0, 0, target, 0, 1, 1, 1)
        assert home.offer(hooks.offer_message, 1, header) == (op in valid)


@pytest.mark.parametrize("number", [0, 1], ids=["home", "elsewhere"])
def test_a_record_takes_any_number_of_calls(hooks, number):
    node = Node(number, hooks)
    node.call(Op.SEMAPHORE_ACQUIRE, SEMAPHORE, 0, 1, 3)
    for worker in range(1, 100):
        event = struct.pack("8Q", worker, SLOT, Op.SEMAPHORE_ACQUIRE, SEMAPHORE, 1, 1, 0, 0)
        assert node.offer(hooks.offer_event, event)
    node.sync.delegation.reclaim(SEMAPHORE)
    assert [call.worker for call in node.sync.calls.waiting.values()] == list(range(100))
