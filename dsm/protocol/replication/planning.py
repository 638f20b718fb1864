"""Chooses the leader and the backups of every company.  Only the coordinator calls this.

A company's members should be on different hosts, and all nodes should back up about equally many companies.
Filling a backup is expensive, so a backup is replaced only if that improves one of the two.
"""

from collections import Counter
from collections.abc import Mapping, Set

from msgspec.structs import replace

from dsm.protocol.wire.companies import NO_LEADER, Company, GroupConfig


def plan(group_config: GroupConfig, hosts: Mapping[int, str], filled: int | None = None) -> GroupConfig:
    """Return the group configuration for the live nodes.

    Parameters
    ----------
    group_config
        The current group configuration.
    hosts
        The host of each live node.
    filled
        A company whose leader has reported, in the current term, that its new backups are complete.
    """
    if not group_config.replicas:
        return group_config
    known = {each.number: each for each in group_config.companies}
    old = {node: Company(node, node) for node in hosts} | known
    companies = [_survivors(old[number], hosts, number == filled) for number in sorted(old)]
    wanted = _Choice(group_config, hosts, companies).wanted
    planned = []
    for company in companies:
        new = replace(company, wanted=tuple(wanted.get(company.number, ())))
        if known and company.number not in known:  # its founder has just joined (ordering rule 21)
            new = replace(new, backups=new.wanted)
        if not new.filling:  # ordering rule 22
            new = replace(new, backups=tuple(node for node in new.backups if node in new.wanted))
        before = old[company.number]
        is_same = (new.chain, new.backups) == (before.chain, before.backups)
        planned.append(new if is_same else replace(new, term=before.term + 1))
    return GroupConfig(
        group_config.replicas, tuple(planned), tuple(node for node in group_config.draining if node in hosts)
    )


def survives(group_config: GroupConfig, nodes: Set[int]) -> bool:
    """Return whether `nodes` have a complete copy of every company that is not already lost."""
    led = (each for each in group_config.companies if each.leader != NO_LEADER)
    return all(each.leader in nodes or not nodes.isdisjoint(each.backups) for each in led)


def _survivors(company: Company, hosts: Mapping[int, str], is_filled: bool) -> Company:
    """Remove dead members.  The first complete backup succeeds a dead leader (ordering rule 21)."""
    complete = company.chain if is_filled else (company.leader, *company.backups)
    leader, *backups = [node for node in complete if node in hosts] or [NO_LEADER]
    added = tuple(node for node in company.added if node in hosts and node != leader)
    return replace(company, leader=leader, backups=tuple(backups), added=added)


class _Choice:
    """Finds the wanted backups of all companies that have a leader."""

    def __init__(self, group_config: GroupConfig, hosts: Mapping[int, str], companies: list[Company]) -> None:
        self._hosts = hosts
        self._replicas = group_config.replicas
        self._staying = sorted(set(hosts) - set(group_config.draining))
        led = [company for company in companies if company.leader != NO_LEADER]
        self.wanted = {company.number: self._kept(company) for company in led}
        #: The number of companies that each node belongs to.
        self._load = Counter(node for each in led for node in (each.leader, *self.wanted[each.number]))
        for company in led:
            # A leader that is draining needs a successor in addition to the usual backups.
            size = group_config.replicas + len(company.added) + (company.leader in group_config.draining)
            self._resize(company, size)
        while any(self._improve(company) for company in led):
            pass

    def _eligible(self, company: Company) -> list[int]:
        """Return the possible backups.  Barred nodes qualify only if there are too few others."""
        others = [node for node in self._staying if node != company.leader]
        allowed = [node for node in others if node not in company.barred]
        return allowed if len(allowed) >= self._replicas else others

    def _kept(self, company: Company) -> list[int]:
        eligible = self._eligible(company)
        known = dict.fromkeys((*company.added, *company.wanted))
        return [node for node in known if node in eligible]

    def _cost(self, company: Company, node: int) -> tuple[int, int]:
        """Return how many other members share the node's host, and the node's load without this company."""
        wanted = self.wanted[company.number]
        others = [self._hosts[each] for each in (company.leader, *wanted) if each != node]
        return others.count(self._hosts[node]), self._load[node] - (node in wanted)

    def _best(self, company: Company) -> int | None:
        """Return the best backup to add.  Ties go to a complete one, then to the node after the leader."""
        return min(
            (node for node in self._eligible(company) if node not in self.wanted[company.number]),
            key=lambda node: (self._cost(company, node), node not in company.backups, node < company.leader),
            default=None,
        )

    def _resize(self, company: Company, size: int) -> None:
        wanted = self.wanted[company.number]
        while len(wanted) > size:
            self._load[wanted.pop()] -= 1
        while len(wanted) < size and (node := self._best(company)) is not None:
            wanted.append(node)
            self._load[node] += 1

    def _improve(self, company: Company) -> bool:
        """Replace one backup with a better one; return whether one was replaced."""
        wanted = self.wanted[company.number]
        for place, node in enumerate(wanted.copy()):
            if node in company.added:
                continue
            del wanted[place]
            self._load[node] -= 1
            best = self._best(company)
            if best is None or self._cost(company, best) >= self._cost(company, node):
                best = node
            wanted.insert(place, best)
            self._load[best] += 1
            if best != node:
                return True
        return False
