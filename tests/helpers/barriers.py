"""Tree barriers: the manager's real `Sync`, with the real C code for local barriers and trees.

A run is a series of episodes on one barrier.  In each, the parties pass some rounds, and then something
unusual happens while messages are still in flight.  Links and memory releases have very different speeds.

* No party leaves a round before all have arrived, and it then sees their writes.
* Each party gets exactly the values that were brought to its round.
* A round succeeds for all living parties or for none, and their indices are distinct.
* Parties that arrive long after each other get their indices in that order, and status lists them.
* Resets, timeouts and deaths end the waits of the other parties, and no thread waits forever.
"""

from __future__ import annotations

import os
import random
from collections import Counter, defaultdict, deque
from functools import partial
from types import SimpleNamespace
from unittest import mock

from dsm._native import SLOTS, lib, node_control_block_bytes
from dsm.base.types import JOB_BARRIER, SyncObject
from dsm.errors import Status, WireError
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.sync.local_barriers import OP_GATHERED, LocalBarriers
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.round_buffers import values_in
from dsm.manager.sync.router import Sync
from dsm.protocol.vector_time import at, join
from dsm.protocol.wire.calls import HAS_VALUES, WITH_VALUE, Op
from dsm.protocol.wire.header import unpack
from simulator.world import Violation

BARRIER, WORKERS, THREADS = 1, 3, 2


def require(condition, message):
    if not condition:
        raise Violation(message)


class BarrierNode:
    """A manager.  It is also its own fence, and the driver of that fence."""

    def __init__(self, cluster, number, nodes):
        self.cluster, self.number = cluster, number
        self.checked, self.backup_batch, self.is_idle = cluster.is_fenced, None, True
        self.time = ()
        self.checked_bytes = (number == 1) << 30  # one node delays its releases
        #: The interval that contains the latest write.
        self.written = 0
        self.links = {
            other: SimpleNamespace(node=other, flush=lambda: None, send=partial(self._send, other))
            for other in range(nodes)
            if other != number
        }
        self.threads = {}
        self.sync = Sync(number, self.links, self._wake, self._call_later, Ordering(self, self))
        fd = os.memfd_create("control_block")
        os.ftruncate(fd, node_control_block_bytes())
        self.local_barriers = LocalBarriers(fd)
        self.sync.start(self.local_barriers)
        os.close(fd)

    def later(self, queue, action, *arguments):
        self.cluster.queues[self.number, queue].append(partial(action, *arguments))

    def _call_later(self, seconds, action):
        if seconds:
            self.cluster.timers.append(action)
        else:
            self.later("loop", action)

    def _send(self, node, header, payload):
        receiver, fields = self.cluster.nodes[node], unpack(header)
        self.cluster.sent[fields[3]] += 1
        receiver.later(self.number, receiver.receive, self.number, fields, memoryview(payload or b""))

    def receive(self, sender, fields, payload):
        if sender in self.links:
            self.sync.message(self.links[sender], fields, payload)

    def _wake(self, waiter, status, result):
        thread = self.threads[waiter]
        require(thread.is_waiting and thread.answer is None, "a call was answered twice")
        thread.answer = status, result

    def count_synchronization(self):
        pass

    def release(self, then):
        def finish(written):
            if written > at(self.time, self.number):
                self.time = join(self.time, (0,) * self.number + (written,))
            then(self.time)

        self.later("fence", finish, self.written)

    def acquire(self, target, then):
        def finish():
            self.time = join(self.time, target)
            then()

        self.later("fence", finish)

    def lose(self, node):
        del self.links[node]
        self.sync.remove_node(node)


class BarrierThread:
    """A thread with one slot; it does what slots.c does."""

    def __init__(self, node, worker, slot):
        self.node, self.worker, self.slot = node, worker, slot
        self.waiter, self.seat = worker << SLOT_BITS | slot, worker * SLOTS + slot
        node.threads[self.waiter] = self
        self.is_waiting, self.is_dead, self.answer = False, False, None
        #: In this episode: the rounds still to enter, the write before each arrival, and each outcome.
        self.rounds, self.writes, self.outcomes = 0, [], []

    def post(self, handler, op, c=0):
        self.node.later("control_block", handler, op, BARRIER, self.slot, 0, c, self.waiter, self.worker)

    def value_for(self, round):
        """Only one thread of a worker brings values, and some rounds have none."""
        stamp = self.node.cluster.episode + round
        return b"" if self.slot or stamp % 3 == 0 else b"%d.%d.%d " % (self.node.number, self.worker, stamp)

    def step(self):
        node, cluster = self.node, self.node.cluster
        if not self.is_waiting:
            self.rounds -= 1
            self.is_waiting = True
            writes = cluster.is_fenced and cluster.rng.random() < cluster.write_chance
            if writes:
                node.written = at(node.time, node.number) + 1
            self.writes.append(node.written if writes else 0)
            if value := self.value_for(len(self.outcomes)):
                lib.dsm_value_of(node.local_barriers.shared, self.worker)[0] = len(value), value
            seated = lib.dsm_local_barrier_arrive(
                node.local_barriers.shared, self.seat, BARRIER, self.slot, 0, cluster.now, bool(value)
            )
            if seated < 0:
                self.post(node.sync.call, Op.BARRIER_WAIT, WITH_VALUE * bool(value))
            elif seated:
                self.post(node.sync.barriers.gathered, OP_GATHERED)
            return
        status, result = self.answer or (Status.OK, self._local_result())
        round = len(self.outcomes)
        self.outcomes.append((status, result & ~HAS_VALUES))
        self.is_waiting, self.answer = False, None
        if status != Status.OK:
            self.rounds = 0
            return
        for other in cluster.parties:
            require(len(other.writes) > round, "a party left before all had arrived")
            is_visible = other.node is node or at(node.time, other.node.number) >= other.writes[round]
            require(is_visible, "a party does not see a write from before the barrier")
        buffers = node.local_barriers.round_buffers
        found = (
            values_in(buffers.native(BARRIER), buffers.places[BARRIER].room) if result & HAS_VALUES else b""
        )
        brought = b"".join(other.value_for(round) for other in cluster.parties)
        require(sorted(found.split()) == sorted(brought.split()), f"a party got {found}, not {brought}")

    def _local_result(self):
        return lib.dsm_seat_result(self.node.local_barriers.shared, self.seat)

    @property
    def can_step(self):
        return not self.is_dead and (
            self.answer or self._local_result() >= 0 if self.is_waiting else self.rounds
        )


class BarrierCluster:
    """One run."""

    def __init__(self, seed):
        rng = self.rng = random.Random(seed)
        self.now, self.is_fenced = 10**9, rng.random() < 0.5
        self.queues, self.sent, self.dead = defaultdict(deque), Counter(), None
        #: A round without writes passes on no vector time.
        self.write_chance = 0.15 if seed % 2 else 1
        self.stopped, self.timers, self.episode = None, [], 0
        self.speeds = defaultdict(lambda: rng.choice((1, 20, 400)))
        count = rng.choice((1, 2, 3, 5, 8))
        self.nodes = [BarrierNode(self, number, count) for number in range(count)]
        self.threads = [
            BarrierThread(node, worker, slot)
            for node in self.nodes
            for worker in range(WORKERS)
            for slot in range(THREADS)
        ]
        candidates = self.threads[: WORKERS * THREADS] if rng.random() < 0.2 else self.threads
        self.parties = rng.sample(candidates, rng.randint(2, min(len(candidates) - 1, 8)))
        info = SyncObject(BARRIER, "barrier", f"{JOB_BARRIER}.b", rng.randrange(count), len(self.parties))
        self.home = self.nodes[info.home]
        self.home.sync.create(info)
        for node in self.nodes:
            node.sync.add_object(info)

    def run(self):
        episodes = self.interruptions, self.change_of_parties, self.slow_round, self.reset, self.timeout
        for episode in (*self.rng.choices(episodes, k=3), self.death):
            self.start(4)
            self.finish(Status.OK)
            episode()

    def start(self, rounds):
        self.speeds.clear()
        self.episode += 10
        for thread in self.parties:
            thread.rounds, thread.writes, thread.outcomes = rounds, [], []

    def advance(self, steps=None):
        """Run this many steps; by default, run until nothing can happen, and then let much time pass."""
        for _ in range(10**5 if steps is None else steps):
            ready = [
                key for key, queue in self.queues.items() if queue and key[0] not in (self.dead, self.stopped)
            ]
            ready += [thread for thread in self.parties if thread.can_step]
            if not ready:
                break
            self.now += 1000
            (chosen,) = self.rng.choices(ready, [self.speeds[each] for each in ready])
            if isinstance(chosen, BarrierThread):
                chosen.step()
            else:
                self.queues[chosen].popleft()()
        if steps is None:
            self.now += 10**9

    def advance_a_little(self):
        self.advance(self.rng.randrange(10 * len(self.parties)))

    def finish(self, *allowed):
        self.advance()
        living = [thread for thread in self.parties if not thread.is_dead]
        require(not any(thread.is_waiting for thread in living), "a party waits forever")
        statuses = {status for thread in living for status, _ in thread.outcomes}
        require(statuses <= set(allowed), f"unexpected statuses {statuses}")
        passed = [[index for status, index in thread.outcomes if not status] for thread in living]
        if self.dead != self.home.number:
            require(len(set(map(len, passed))) <= 1, "a round succeeded for only some of its parties")
        for indices in zip(*passed, strict=False):
            require(len(set(indices) & set(range(len(self.parties)))) == len(indices), f"indices {indices}")

    def outsider(self):
        return self.rng.choice([thread for thread in self.threads if thread not in self.parties])

    def interrupt(self):
        self.rng.choice(self.nodes).sync.barriers.close_all()

    def call_reset(self, stops_a_node):
        thread = self.outsider()
        thread.is_waiting = True
        thread.post(thread.node.sync.call, Op.BARRIER_RESET)
        others = [node.number for node in self.nodes if node not in (self.home, thread.node)]
        self.stopped = self.rng.choice(others) if stops_a_node and others else None
        self.advance()
        while self.timers:
            self.timers.pop()()
        self.advance()
        self.stopped = None
        require(thread.answer == (Status.OK, 0), "a reset failed")
        thread.is_waiting, thread.answer = False, None

    # -- episodes ------------------------------------------------------------------------------------------

    def interruptions(self):
        self.start(8)
        for _ in range(3):
            self.advance_a_little()
            self.interrupt()
        self.finish(Status.OK)

    def change_of_parties(self):
        self.parties[0] = self.outsider()

    def slow_round(self):
        self.start(0)
        self.rng.shuffle(self.parties)
        for count, thread in enumerate(self.parties):
            shown = [
                it for node in self.nodes for it in (*node.sync.describe(), *node.sync.barriers.describe())
            ]
            require(sum(len(it.waiting) for it in shown) == count, "status does not list each waiter once")
            if self.rng.random() < 0.2:
                self.interrupt()
            thread.rounds = 1
            self.advance()
        self.finish(Status.OK)
        indices = [thread.outcomes[0][1] for thread in self.parties]
        require(indices == sorted(indices), f"indices {indices} are not in order of arrival")

    def reset(self):
        self.start(1)
        self.rng.choice(self.parties).rounds = 0
        self.advance(10**5)
        self.call_reset(stops_a_node=self.rng.random() < 0.5)
        self.finish(Status.BROKEN)

    def timeout(self):
        self.start(3)
        self.advance_a_little()
        thread = self.rng.choice(self.parties)
        sync, round = thread.node.sync, len(thread.outcomes)

        def cancel():
            sync.barriers.close(BARRIER)
            call = sync.calls.waiting.get(sync.calls.find(thread.waiter))
            # An ordinary call that is cancelled before it is sent has never arrived, and breaks nothing.
            if call and len(thread.outcomes) == round and (call.resubmitted or call.stage.value):
                sync.cancel(thread.waiter)

        thread.node.later("control_block", cancel)
        self.finish(Status.OK, Status.CANCELLED, Status.BROKEN)

    def death(self):
        self.start(3)
        self.advance_a_little()
        victim = self.rng.choice(self.parties)
        if self.rng.random() < 0.5:
            self.dead = victim.node.number
            for node in self.nodes:
                node.later("members", node.lose, self.dead)
        else:
            victim.node.later("control_block", victim.node.sync.remove_worker, victim.worker, 0, True)
        for thread in victim.node.threads.values():
            thread.is_dead = self.dead is not None or thread.worker == victim.worker
        self.finish(Status.OK, Status.BROKEN)


def run_barriers(seed):
    """Run one seed, with binary trees; raise `Violation` if a rule is broken."""
    cluster = BarrierCluster(seed)
    clock = SimpleNamespace(monotonic_ns=lambda: cluster.now)
    with (
        mock.patch("dsm.protocol.sync.barrier_tree.BARRIER_FANOUT", 2),
        mock.patch("dsm.manager.sync.router.time", clock),
        mock.patch("dsm.manager.sync.tree_barriers.time", clock),
    ):
        try:
            cluster.run()
        except (Violation, WireError) as error:
            raise Violation(f"seed {seed}: {error}") from error
    return cluster
