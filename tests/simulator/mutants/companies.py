"""Mutants of companies."""

from __future__ import annotations

from msgspec.structs import replace

from dsm.protocol.replication.chain import Chain
from dsm.protocol.replication.replicator import Replicator
from simulator.companies import CompaniesCluster, CompanyNode
from simulator.mutants import Mutants

mutant = Mutants()


@mutant(20, breaks=Replicator.when_safe)
def answered_before_backups(when_safe, replicator, company, then):
    """The leader does not wait for its backups."""
    then()


@mutant(20, breaks=Chain.receive)
def acknowledged_midway(receive, chain, sender, entry):
    """A backup acknowledges an entry before the next backup has it."""
    is_new = receive(chain, sender, entry)
    chain._acknowledge(entry.position)
    return is_new


@mutant(21, breaks=Replicator._fill)
def filled_after_one_step(fill, replicator, company, parts):
    """The leader reports a backup as complete after the first step of the snapshot."""
    fill(replicator, company, parts)
    replicator.when_safe(company.number, lambda: replicator._report_filled(company.number, company.term))


@mutant(21, breaks=CompaniesCluster.report_filled)
def report_of_old_term(report_filled, cluster, company, term):
    """The coordinator applies a report to the backups of a later term."""
    report_filled(cluster, company, cluster.group_config.companies[company].term)


@mutant(22, breaks=CompaniesCluster.plan)
def retired_early(plan, cluster, filled):
    """A backup leaves as soon as its replacement is chosen."""
    group_config = plan(cluster, filled)
    companies = (
        replace(c, backups=tuple(n for n in c.backups if n in c.wanted)) for c in group_config.companies
    )
    return replace(group_config, companies=tuple(companies))


@mutant(23, breaks=Chain.begin_term)
def entries_not_repeated(begin_term, chain, company):
    """Entries that were sent in an earlier term are not sent again."""
    chain._sent.clear()
    begin_term(chain, company)


@mutant(23, breaks=Replicator.receive)
def old_term_accepted(receive, replicator, sender, message):
    """Messages of earlier terms count."""
    term = replicator.group_config.companies[message.company].term
    receive(replicator, sender, message._replace(term=term))


@mutant(24, breaks=CompanyNode.forward)
def epoch_not_forwarded(forward, node, announcement):
    """Nodes learn of a new epoch only from the coordinator."""
