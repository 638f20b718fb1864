"""Bugs in the election, in the writes to etcd, and in a new coordinator's recovery."""

from unittest.mock import patch

from dsm.manager.coordinator.answers import AnswerBook
from dsm.manager.coordinator.coordinator import Coordinator
from dsm.manager.metadata.election import Election
from dsm.manager.metadata.journal import EtcdJournal
from simulator.metadata.etcd import SimulatedEtcd
from simulator.mutants import Mutants

mutant = Mutants()


@mutant(34, breaks=EtcdJournal.when_durable)
def revealed_before_etcd(when_durable, journal, then):
    """Once the cluster is in etcd, the coordinator no longer waits for its writes."""
    if journal._durable and not journal._held:
        then()
    else:
        when_durable(journal, then)


@mutant(34, breaks=AnswerBook._record)
def answer_not_stored(record, book, key, reply):
    """A successor executes a repeated question again."""


@mutant(34, breaks=Coordinator.take_over)
def drop_not_finished(take_over, coordinator):
    """A successor does not repeat a half-done announcement."""
    with patch.object(coordinator._store.regions, "retired_regions", list):
        take_over(coordinator)


@mutant(35, breaks=SimulatedEtcd.accepts)
def head_not_compared(accepts, etcd, expected):
    """Writes succeed whatever the head is, as long as there is one."""
    return accepts(etcd, expected) or accepts(etcd, None)


@mutant(36, breaks=Election._has_mandate)
def minority_acts_at_once(has_mandate, election):
    """A node expels the peers that it has lost without asking the others."""
    return True


@mutant(36, breaks=Election._begin_ballot)
def support_assumed(begin_ballot, election):
    """Every peer whose link has not closed yet counts as a supporter."""
    begin_ballot(election)
    election._supporters = election._reachable
