"""A node reports each ended lease once to a worker, and keeps a bounded number for one that does not ask."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dsm.protocol.wire.memory import mapped_leases
from dsm.services.manager.leases.requests import MAX_PENDING, MAX_REPORTED, LeaseRequests


class _Frames(dict):
    """Every region is a lease."""

    def get(self, number):
        return SimpleNamespace(region=SimpleNamespace(options=SimpleNamespace(use="lease")))


class _World:
    """A node with worker 3, which has mapped every lease."""

    def __init__(self):
        self.reported = []
        self.handlers = {}
        sessions = SimpleNamespace(workers=[3], on=self.handlers.__setitem__)
        access = SimpleNamespace(is_mapped=lambda number, worker: True)
        core = SimpleNamespace(sessions=sessions, coordinator=None)
        self.leases = LeaseRequests(core, SimpleNamespace(frames=_Frames(), access=access), None)
        self.session = SimpleNamespace(
            worker=3,
            answer=lambda number, body: self.reported.append(list(body.regions)),
            fail=lambda number, status, message: self.reported.append(status),
        )

    def ask(self):
        self.handlers[mapped_leases.AwaitEnds](self.session, 1, mapped_leases.AwaitEnds())


@pytest.fixture
def world():
    return _World()


def test_each_ended_lease_is_reported_once(world):
    world.ask()
    world.leases.region_ends(7)
    world.leases.region_ends(8)
    assert world.reported == [[7]]
    world.ask()
    assert world.reported == [[7], [8]]
    world.ask()
    assert world.reported == [[7], [8]]


def test_many_ended_leases_come_in_several_replies(world):
    for number in range(MAX_REPORTED + 5):
        world.leases.region_ends(number)
    world.ask()
    world.ask()
    assert [len(part) for part in world.reported] == [MAX_REPORTED, 5]
    assert [number for part in world.reported for number in part] == list(range(MAX_REPORTED + 5))


def test_only_the_newest_are_kept_for_a_worker_that_does_not_ask(world):
    ends = 2 * MAX_PENDING + 7
    for number in range(ends):
        world.leases.region_ends(number)
    for _ in range(MAX_PENDING // MAX_REPORTED):
        world.ask()
    reported = [number for part in world.reported for number in part]
    assert reported == list(range(ends - MAX_PENDING, ends)), "the newest, in order"


def test_nothing_is_kept_for_a_worker_that_has_left(world):
    world.leases.region_ends(7)
    world.leases.remove_worker(3)
    world.ask()
    world.leases.remove_worker(3)
    world.leases.region_ends(8)
    assert world.reported == []
