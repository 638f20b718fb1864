"""Workers open, close and destroy synchronization objects on the simulated nodes of `helpers.takeovers`.

Every new object gets a random home.  Workers die, the coordinator restarts from its store, and with replicas,
nodes die too.  These rules must hold:

* A lock's name has one holder, who sees the vector time of the last release under that name.
* The holder after a dead one gets OWNER_DIED.
* An atomic counts each addition once.  It is CLOSED only after a destroy began, and always after it ended.
* In the end, no table has an entry for a destroyed object, or for a lock without a death to report.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from functools import partial

from dsm.errors import InternalError, Status, WireError
from dsm.manager.coordinator.sync_names import SyncNames
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.sync.open_objects import OpenObjects
from dsm.protocol.vector_time import at, covers, join
from dsm.protocol.wire.calls import Op
from dsm.protocol.wire.control import CloseSync, DestroySync, OpenSync
from dsm.protocol.wire.membership import MetaKind
from helpers.takeovers import COORDINATOR, RANKS, TOKEN, TakeoverCluster, TakeoverNode, TakeoverWorker
from simulator.world import Violation


class _Store(MetadataStore):
    def __init__(self, cluster):
        super().__init__()
        self._cluster, self.saved = cluster, defaultdict(dict)
        for _ in cluster.hosts:
            self.add_member("")

    def records(self, name, kind):
        return self.saved[name]

    def _home_of(self, kind, name, value, members):
        chosen = members if kind == "condition" else (self._cluster.random.choice(members),)
        return super()._home_of(kind, name, value, chosen)


class _Node(TakeoverNode):
    def __init__(self, cluster, number):
        super().__init__(cluster, number)
        self.workers = [_Worker(self, worker) for worker in range(RANKS + 1)]
        self.opened = OpenObjects(self.sync, self.ask, self._timer)
        self._questions, self._numbers, self._names = {}, itertools.count(), cluster.names

    def _timer(self, seconds, action):
        if self.number not in self.cluster.hosts:  # it would wait for answers forever
            return
        if seconds < 0.1:
            self.later(self.world.pause() + bool(seconds) * self.world.flight(), action)
        else:
            super()._timer(seconds, action)

    def _on_run(self, sender, action):
        action()

    def ask(self, worker, body, then):
        self._questions[number := next(self._numbers)] = body, then
        self._send("question", 0, self._names, number, body)

    def _on_coordinator(self, sender, names):
        self._names = names
        for number, (body, _) in self._questions.items():
            self._send("question", 0, names, number, body)

    def _on_question(self, sender, names, number, body):
        if names is self.cluster.names:
            handle = {OpenSync: names.open, CloseSync: names.close, DestroySync: names.destroy}[type(body)]
            handle((sender, 0), body, partial(self._send, "answer", sender, number))

    def _on_answer(self, sender, number, reply):
        self._questions.pop(number)[1](reply)

    def _on_announcement(self, sender, kind, body, acknowledge):
        done = partial(self._send, "run", 0, acknowledge)
        if kind == MetaKind.SYNC_DROP:
            self.opened.destroy(body, done)
        else:
            self.sync.create_announced(body)
            done()


class _Worker(TakeoverWorker):
    """Its program also yields functions, which take a callback for their result."""

    def kill(self):
        super().kill()
        self.node.opened.remove_worker(self.number)

    def step(self, answer=None):
        if self.killed:
            return
        try:
            self.waiting = call = self.program.send(answer)
        except StopIteration:
            self.done = True
            return
        if callable(call):
            call(lambda result=None: self.node.later(self.node.world.pause(), self.step, result))
            return
        *request, may_cancel = call
        self.node.sync.call(*request, 0, self.number, self.number)
        if may_cancel:
            self.node.later(0, lambda: self.waiting is call and self.node.sync.cancel(self.number))

    def _open(self, *arguments):
        return (yield partial(self.node.opened.open, self.number, OpenSync(*arguments))).object.object

    def _pause(self, most):
        yield partial(self.node.later, self.random.randrange(most) * self.node.world.flight())

    def _program(self):
        for _ in range(6):
            yield from self._pause(40)
            yield from self.random.choice((self._lock, self._lock, self._add))()

    def _lock(self):
        kind, acquire, release = self.random.choice(
            [("lock", Op.LOCK_ACQUIRE, Op.LOCK_RELEASE)] * 2 + [("rwlock", Op.RW_WRITE, Op.RW_RELEASE)]
        )
        name, close = kind + self.random.choice("ab"), partial(self.node.opened.close, self.number)
        number = yield from self._open(kind, name)
        for _ in range(self.random.randint(1, 3)):
            status, _ = yield acquire, number, TOKEN, 0, self.random.random() < 0.2
            if status == Status.CANCELLED:
                continue
            self._enter(name, status)
            if self.random.random() < 0.2:
                close([number])
                yield from self._pause(20)
                self._check((yield from self._open(kind, name)) == number, "a held lock was forgotten")
            if name == "locka" and self.random.random() < 0.3:
                condition = yield from self._open("condition", name, number)
                yield from self.call(Op.CONDITION_NOTIFY, number, b=condition)
                close([condition])
            self._leave(name)
            self.node.sync.post(release, number, TOKEN, 0, 0, self.number, self.number)
        close([number])

    def _enter(self, name, status):
        if self.alive:
            last, self.cluster.owners[name] = self.cluster.owners.get(name), self
            self._check(not (last and last.alive), f"{name} has two holders")
            if status != Status.OWNER_DIED:
                self._check(status == Status.OK and not last, f"{name} was acquired with status {status}")
                released = self.cluster.released.get(name, ())
                self._check(covers(self.node.fence.time, released), "a release is not visible")

    def _leave(self, name):
        fence, node = self.node.fence, self.node.number
        if self.cluster.owners.get(name) is self:
            del self.cluster.owners[name]
            fence.time = join(fence.time, (0,) * node + (at(fence.time, node) + 1,))
            self.cluster.released[name] = fence.time

    def _add(self):
        cluster = self.cluster
        gone = set(cluster.destroyed)
        number = yield from self._open("atomic", "count")
        self._check(number not in gone, "a destroyed atomic was opened")
        for _ in range(3):
            is_gone = number in cluster.destroyed
            status, old = yield Op.ATOMIC_ADD, number, 1, 0, False
            if status == Status.OK:
                self._check(not is_gone and (number, old) not in cluster.added, f"an addition returned {old}")
                cluster.added.add((number, old))
            else:
                self._check(status == Status.CLOSED and number in cluster.condemned, "an addition failed")
            if self.random.random() < 0.2:
                cluster.condemned.add(number)
                yield partial(self.node.ask, self.number, DestroySync(number))
                cluster.destroyed.add(number)


class LifetimeCluster(TakeoverCluster):
    """Node 0 is the coordinator.  This class is also its `Announcer`."""

    immortal = frozenset({0})

    def __init__(self, seed):
        super().__init__(seed)
        self.owners, self.condemned, self.destroyed = {}, set(), set()
        self.store = _Store(self)
        self._new_coordinator()
        self.nodes = [_Node(self, number) for number in self.hosts]

    def _new_coordinator(self):
        names = self.names = SyncNames(self.store, self)
        #: What to call -> the nodes that have yet to acknowledge.
        self._announcements = {}

        def forget(request):
            self.nodes[0].sync.forget(
                request._replace(then=lambda it: names is self.names and request.then(it))
            )

        names.on_forget.subscribe(forget)

    def _restart(self, _):
        self._new_coordinator()
        self.names.take_over(lambda: [self.send(0, node, "coordinator", self.names) for node in self.hosts])

    def announce(self, kind, done, body=None, number=0, nodes=None):
        self._announcements[done] = set(nodes or self.hosts)
        for node in nodes or list(self.hosts):
            message = kind, body or number, partial(self._acknowledged, done, node)
            if node == 0 and kind == MetaKind.SYNC_ADD:  # a local FORGET must not overtake it
                self.nodes[0]._on_announcement(0, *message)
            else:
                self.send(0, node, "announcement", *message)

    def _acknowledged(self, done, node):
        if missing := self._announcements.get(done):
            missing.discard(node)
            if not missing:
                del self._announcements[done]
                done()

    def _decide(self, filled=None):
        super()._decide(filled)
        self.store.set_group_config(self.group_config)
        self.nodes[0]._on_members(COORDINATOR, self._epoch, set(self.hosts), self.group_config)

    def _declare_dead(self, node):
        self.store.remove_member(node)
        super()._declare_dead(node)
        for done in list(self._announcements):
            self._acknowledged(done, node)
        self.names.remove_node(node)

    def run(self):
        if self.random.random() < 0.6:
            self._after(self.random.choice((1, 60)), self._enable)
        for most in (30, 60, 100):
            self._after(most, self._stall)
            self._after(2 * most, self._restart)
        for node in self.nodes:
            node.later(self.random.randrange(150) * self.world.flight(), node.workers[RANKS].kill)
            for worker in node.workers:
                node.later(0, worker.step)
        self.world.run(200_000)
        self._check_end()

    def _check_end(self):
        super()._check_end()
        nodes = [self.nodes[node] for node in self.hosts]
        objects = [each for node in nodes for each in node.sync.describe()]
        atomics = {it.object for it in self.store.sync.list_sync() if it.kind == "atomic"} - self.destroyed
        needed = atomics | {it.object for it in objects if it.damaged}
        tables = {
            "names": {it.object for it in self.store.sync.list_sync()} - needed,
            "states": {it.object for it in objects} - needed,
            "times": {it for node in nodes for it in node.sync.ordering.times.save()[0]} - needed,
            "open objects": {it for node in nodes for it in (*node.sync.objects, *node.opened._open)}
            - atomics,
            "users": self.store.saved["sync-users"],
        }
        if any(tables.values()):
            raise Violation(f"left at the end: {tables}")


def run_lifetimes(seed: int) -> int:
    """Run one seed and return how many objects it has created; raise `Violation` if a rule does not hold."""
    cluster = LifetimeCluster(seed)
    try:
        cluster.run()
        return cluster.store.sync.open_sync("event", "last", 0, (0,)).object - 1
    except (WireError, InternalError) as error:
        raise Violation(str(error)) from error
    finally:
        cluster.store.close()
