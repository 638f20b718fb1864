"""The pure service for objects, against a model that knows only what the clients have been told."""

import itertools
import random

import msgspec
import pytest

from dsm.base.limits import MAX_RELAYED_BYTES, OBJECT_BATCH, OBJECT_PIECE_BYTES
from dsm.errors import Status
from dsm.services.protocol.store.dispatcher import Dispatcher
from dsm.services.protocol.store.objects import ObjectService
from dsm.services.protocol.wire.store import objects as wire
from dsm.services.protocol.wire.store.framing import BeginSession, Withdraw

KEY = b"key"


class ObjectWorld:
    """The service with its heaps and clients.  A session has one connection with the same number."""

    def __init__(self):
        self.dispatcher = Dispatcher()
        self.service = ObjectService(self.dispatcher, self, KEY)
        self.fresh = itertools.count(1).__next__
        self.now = 0
        self.heaps, self.requests, self.answers = {}, {}, {}
        self.records, self.owners, self.holds, self.names, self.jobs = {}, {}, {}, {}, {}
        self.cleaned = []
        self.dispatcher.tracker.active = True
        self.backup = {}

    def take_over(self):
        """Replace the service with one that knows only the replicated records."""
        tracker = self.dispatcher.tracker
        tracker.changed = {key: value for key, value in tracker.changed.items() if key[0] != "postponed"}
        self.backup = {key: value for key, value in (self.backup | dict(tracker.changes())).items() if value}
        assert self.backup == dict(tracker.records())
        self.dispatcher = Dispatcher()
        self.service = ObjectService(self.dispatcher, self, KEY)
        self.dispatcher.tracker.active = True
        self.dispatcher.tracker.restore(self.backup)
        self.dispatcher.resume(self.fresh())

    def create_heap(self, options, then):
        self.heaps[heap := self.fresh()] = set()
        then(heap)

    def destroy_heap(self, heap):
        del self.heaps[heap]

    def free_block(self, block):
        self.heaps[block.heap].remove(block)

    def managed_bytes(self, name):
        return 0

    def allocate(self, heap):
        block = wire.ObjectBlock(heap, 0, 0, self.fresh(), 128, False)
        self.heaps.get(heap, set()).add(block)
        return block

    def begin(self):
        self.ask(session := self.fresh(), BeginSession(session, 0))
        return session

    def create(self, session, heap=None, block=None, size=80, key=KEY):
        record = wire.ObjectRecord(self.fresh(), "tag", b"", size, 16, block=block)
        return self.ask(session, wire.CreateObject(record, heap, wire.worker_proof(key, session), 3))

    def ask(self, session, request):
        self.requests[number := self.fresh()] = request
        self.dispatcher.receive(session, number, request, self.now)
        self.deliver()
        return self.answers.get(number)

    def deliver(self):
        for session, number, body in self.dispatcher.outbox:
            if number:
                assert number not in self.answers
                self.answers[number] = body
            match self.requests.get(number), body:
                case wire.CreateObject(), (0, record):
                    self.holds[session, record.number] = record.number
                    self.records[record.number] = record
                    if record.block is None:
                        self.owners[record.number] = session
                case (wire.HoldObject(token) | wire.NeedObject(token), (0, record)) | (
                    None,
                    (wire.PUBLISHED, (token, record)),
                ):
                    self.holds[session, token] = record.number
                case wire.ReleaseObjects([token]), (0, _):
                    self.holds.pop((session, token), None)
                case wire.PublishObject(name, published), (0, _):
                    self.names[name] = published
                case wire.DropName(name), (0, existed):
                    assert existed == (self.names.pop(name, None) is not None)
                case None, (wire.JOB, (serial, *job)):
                    self.jobs[session, serial] = job
                case None, (wire.FREED, (freed,)):
                    self.cleaned.append(freed)
        self.dispatcher.outbox.clear()

    def kill(self, session):
        self.dispatcher.disconnected(session, self.now)
        self.deliver()
        lost = {number for number, owner in self.owners.items() if owner == session}
        self.holds = {key: n for key, n in self.holds.items() if key[0] != session and n not in lost}
        self.names = {name: n for name, n in self.names.items() if n not in lost}
        self.jobs = {key: job for key, job in self.jobs.items() if key[0] != session}

    def finish(self, session, serial):
        name, subject, *_ = self.jobs.pop((session, serial))
        value = bytes(8) if name == "access" else msgspec.to_builtins(self.allocate(subject))
        self.ask(session, wire.JobDone(serial, 0, value))

    def step(self, rng):
        def recent(items):
            return rng.choice(list(items)[-6:] or [0])

        session, name = rng.choice(list(self.dispatcher.sessions)), rng.choice("abc")
        heap, number = recent(self.heaps), recent(self.records)
        requests = [
            wire.OpenPool(name, {}, []),
            wire.ClosePool(heap),
            wire.HoldObject(self.fresh(), number),
            wire.PublishObject(name, number, rng.random() < 0.5),
            wire.NeedObject(self.fresh(), name, rng.choice([None, 0, 5])),
            wire.WantObject(self.fresh(), name),
            wire.DropName(name),
            wire.AccessObject(number, "get", 16, 8, b"", 3),
            wire.OfferAgent(wire.worker_proof(KEY, session)),
            wire.ReleaseObjects([getattr(recent(self.requests.values()), "token", 0)]),
            Withdraw(recent(self.requests)),
        ]
        chance = rng.random()
        if chance < 0.03:
            self.kill(session)
            self.begin()
        elif chance < 0.1:
            self.now += 2
            self.dispatcher.tick(self.now)
            self.deliver()
        elif chance < 0.25:
            self.create(session, rng.choice([heap, None]), self.allocate(heap) if chance < 0.15 else None)
        elif chance < 0.3 and self.jobs:
            self.finish(*recent(self.jobs))
        elif chance < 0.45 and self.holds:
            session, token = recent(self.holds)
            self.ask(session, wire.ReleaseObjects([token]))
        else:
            self.ask(session, rng.choice(requests))

    def check(self):
        references = [*self.holds.values(), *self.names.values()]
        alive = {*references, *(job[1].number for job in self.jobs.values() if job[0] == "access")}
        status = self.service.status()
        counts = {int(each.number, 16): each.references for each in status.objects}
        assert counts == {number: references.count(number) for number in alive}
        blocks = {self.records[number].block for number in alive} - {None}
        assert set().union(*self.heaps.values()) == blocks
        assert sum(pool.allocated for pool in status.pools) == 128 * len(blocks)
        assert sum(tag.objects for tag in status.types) == len(alive)
        assert len(self.heaps) == sum(bool(pool.objects or not pool.closed) for pool in status.pools)
        for number, owner in self.owners.items():
            assert owner not in self.dispatcher.sessions or self.cleaned.count(number) == (
                number not in alive
            )


@pytest.mark.parametrize("seed", range(20))
def test_memory_lives_exactly_as_long_as_its_references(seed):
    world, rng = ObjectWorld(), random.Random(seed)
    for _ in range(3):
        world.begin()
    for _ in range(500):
        world.step(rng)
        if seed % 2 and rng.random() < 0.1:
            world.take_over()
        world.check()
    for session in list(world.dispatcher.sessions):
        world.kill(session)
    for name in "abc":
        world.ask(world.begin(), wire.DropName(name))
    world.check()
    assert len(world.records) > 20
    assert not (world.service.objects or world.service._waiters or world.dispatcher.tick(world.now))


def test_only_workers_provide_memory():
    world = ObjectWorld()
    session = world.begin()
    _, heap = world.ask(session, wire.OpenPool("p", {}, []))
    block = world.allocate(heap)
    assert world.create(session, heap, block, key=b"other")[0] == Status.NOT_PERMITTED
    assert world.ask(session, wire.OfferAgent(wire.worker_proof(KEY, session + 1)))[0] == Status.NOT_PERMITTED
    assert world.heaps[heap] == {block}


@pytest.mark.parametrize(
    "access", [("get", 73, 8, b""), ("put", 79, 1, b"ab"), ("fetch_add", 80, 0, bytes(8))]
)
def test_accesses_stay_inside_the_object(access):
    world = ObjectWorld()
    _, record = world.create(world.begin())
    assert world.ask(world.begin(), wire.AccessObject(record.number, *access, 1))[0] == Status.WIRE
    assert not world.jobs


def test_the_bytes_in_flight_to_a_silent_owner_are_bounded():
    world = ObjectWorld()
    _, record = world.create(session := world.begin(), size=OBJECT_PIECE_BYTES)
    request = wire.AccessObject(record.number, "get", 0, OBJECT_PIECE_BYTES, b"", 1)
    answers = [world.ask(session, request) for _ in range(MAX_RELAYED_BYTES // OBJECT_PIECE_BYTES)]
    assert (answers[0], answers[-1][0]) == (None, Status.FULL)


def _world_with_agents():
    world = ObjectWorld()
    for agent in (world.begin(), world.begin()):
        world.ask(agent, wire.OfferAgent(wire.worker_proof(KEY, agent)))
    client = world.begin()
    return world, client, world.ask(client, wire.OpenPool("p", {}, []))[1]


@pytest.mark.parametrize(("action", "data", "agents"), [("put", b"1", 1), ("get", b"", 2)])
def test_another_agent_overtakes_a_late_read_but_not_a_late_write(action, data, agents):
    world, client, heap = _world_with_agents()
    _, record = world.create(client, heap, world.allocate(heap))
    world.ask(client, wire.AccessObject(record.number, action, 16, 1, data, 1))
    world.now = 2
    world.dispatcher.tick(world.now)
    world.ask(client, wire.AccessObject(record.number, "put", 16, 1, b"2", 1))
    assert (len(world.jobs), len({agent for agent, _ in world.jobs})) == (2, agents)


def test_a_malformed_block_fails_only_the_request():
    world, client, heap = _world_with_agents()
    world.create(client, heap)
    request, ((agent, serial),) = max(world.requests), world.jobs
    world.ask(agent, wire.JobDone(serial, 0, "nonsense"))
    assert world.answers[request][0] == Status.WIRE


def test_names_are_listed_in_batches():
    world = ObjectWorld()
    _, record = world.create(session := world.begin())
    names = [f"{index:05}" for index in range(OBJECT_BATCH + 1)]
    for name in names:
        world.ask(session, wire.PublishObject(name, record.number, False))
    assert world.ask(session, wire.ListNames("", ""))[1] == names[:-1]
    assert world.ask(session, wire.ListNames("", names[-2]))[1] == names[-1:]
