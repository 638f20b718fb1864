"""Batches in etcd, and a node that can reach neither etcd nor its peers."""

from collections import deque
from unittest.mock import Mock

import pytest

from dsm.manager.metadata.election import Election
from dsm.manager.metadata.journal import EtcdJournal
from simulator.metadata.etcd import SimulatedEtcd


def write(etcd, changes, transactions=100):
    """Let a new coordinator write one batch, and die after some transactions; return the data it found."""
    sent = deque()
    journal = EtcdJournal(lambda *both: sent.append(both), lambda call: call(), dict(etcd.keys), pytest.fail)
    found = dict(journal.data)
    journal.collect = lambda: ((0,), changes)
    journal.touch()
    for _ in range(transactions):
        if sent:
            request, then = sent.popleft()
            then(etcd.execute(request))
    return found


@pytest.mark.parametrize("first", range(9))
@pytest.mark.parametrize("second", [0, 1])
def test_a_large_batch_is_atomic_wherever_two_coordinators_die(first, second):
    etcd = SimulatedEtcd()
    old, new = ({f"{name}{number}": b"x" for number in range(100)} for name in ("old", "new"))
    write(etcd, old)
    write(etcd, dict.fromkeys(old) | new, first)
    assert write(etcd, {}, second) == write(etcd, {}) == write(etcd, {}) == (new if first > 4 else old)
    assert len(etcd.keys) == 101


@pytest.mark.parametrize(("lost", "ends"), [([], False), ([1], False), ([1, 2], True)])
def test_without_etcd_only_a_minority_shuts_down(lost, ends):
    effects = Mock()
    election = Election(0, [0, 1, 2], lambda request, then: None, effects)
    for node in lost:
        election.lose(node)
    for _ in range(1000):
        election.tick()
    assert effects.shut_down.called == ends
