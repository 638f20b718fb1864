"""Deliberate bugs that `helpers.takeovers` must detect."""

from dsm.manager.sync.cached_locks import Lending
from dsm.manager.sync.replicas import SyncReplicas
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.replication.stream import CallStream
from dsm.protocol.sync.machine import SyncMachine
from dsm.protocol.sync.replicated import ReplicatedHomes
from dsm.protocol.vector_time import ObjectTimes
from simulator.mutants import Mutants

takeovers = Mutants()


@takeovers(31, breaks=ReplicatedHomes._reply_when_safe)
def reply_before_backups(reply_when_safe, homes, company, replies):
    """A leader replies before its backups have the call."""
    homes._reply(company, replies)


@takeovers(31, breaks=ReplicatedHomes.call)
def call_executed_twice(call, homes, company, given):
    """A new leader executes a repeated call again."""
    homes.execute(company, given)


@takeovers(31, breaks=CallStream.redirect)
def calls_not_repeated(redirect, stream, transmit):
    """A node does not repeat its calls for a new leader."""
    stream._transmit = transmit


@takeovers(31, breaks=SyncMachine.unacknowledged)
def replies_not_repeated(unacknowledged, machine):
    """A new leader does not repeat the old leader's replies."""
    return []


@takeovers(32, breaks=Replicator.hold_fill)
def filled_before_flush(hold_fill, replicator):
    """A backup can take over while unnumbered messages are in flight."""


filled_before_flush.also(Replicator.resume_fill)(lambda resume_fill, replicator: None)


@takeovers(32, breaks=Lending.return_all)
def lock_stays_lent(return_all, lending):
    """A node keeps a cached lock when replication starts."""


@takeovers(33, breaks=SyncReplicas.remove_node)
def only_the_last_death(remove_node, replicas, node):
    """A new leader learns only of the latest death."""
    for machine in replicas.homes.led.values():
        group_config = replicas._replicator.group_config
        machine._dead |= set(range(len(group_config.companies))) - set(group_config.nodes) - {node}
    remove_node(replicas, node)


@takeovers(33, breaks=SyncReplicas.__init__)
def no_grace_period(init, replicas, *arguments):
    """A barrier breaks when the workers of a failing host die before their manager."""
    init(replicas, *arguments[:-1], lambda then: then())


@takeovers(breaks=ObjectTimes.restore)
def times_not_copied(restore, times, *saved):
    """A new backup does not get the objects' vector times."""
