"""Keeps the group configuration, and plans it again after each change of members or backups."""

from collections.abc import Callable

from msgspec.structs import replace

from dsm.errors import UsageError
from dsm.manager.metadata.embedded import MetadataStore
from dsm.protocol.replication.planning import plan
from dsm.protocol.wire.companies import NO_LEADER, Company, GroupConfig


class GroupConfigKeeper:
    """The coordinator's decisions about companies.

    Parameters
    ----------
    store
        Records the group configuration.
    announce
        Sends the members and the stored group configuration to every node.
    """

    def __init__(self, store: MetadataStore, announce: Callable[[], None]) -> None:
        self._store = store
        self._announce = announce
        #: Callbacks that wait until no company is filling a backup.
        self._waiting: list[Callable[[], None]] = []

    def replan(self, group_config: GroupConfig | None = None, filled: int | None = None) -> None:
        """Begin and announce a new epoch, for changed members or an edited `group_config`."""
        store = self._store
        live = set(store.nodes())
        hosts = {each.node: each.host for each in store.members() if each.node in live}
        planned = plan(group_config or store.group_config(), hosts, filled)
        if planned != store.group_config():
            store.set_group_config(planned)
        self._announce()
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            self.when_complete(then)

    def filled(self, number: int, term: int) -> None:
        """Accept a company's new backups as complete, unless its term has changed since."""
        if any((each.number, each.term) == (number, term) for each in self._store.group_config().companies):
            self.replan(filled=number)

    def when_complete(self, then: Callable[[], None]) -> None:
        """Call `then` once every company's backups are complete, possibly before this returns."""
        if any(company.filling for company in self._store.group_config().companies):
            self._waiting.append(then)
        else:
            then()

    def require(self, replicas: int, then: Callable[[], None]) -> None:
        """Give every company at least `replicas` backups, as far as there are nodes; then call `then`."""
        group_config = self._store.group_config()
        if replicas > group_config.replicas:
            self._waiting.append(then)
            self.replan(replace(group_config, replicas=replicas))
        elif replicas and self._waiting:  # an earlier request may still be waiting for these backups
            self._waiting.append(then)
        else:
            then()

    # -- administration ----------------------------------------------------------------------------------

    def add_backup(self, number: int, node: int) -> None:
        """Make a node a further backup of a company."""
        what = f"add node {node} to company {number}"
        company = self._company(number, what)
        if node == company.leader or node in company.wanted:
            raise UsageError(f"cannot {what}: it is already a member. Choose another node")
        if node not in self._staying():
            raise UsageError(f"cannot {what}: it is not a live node. Choose one of {sorted(self._staying())}")
        barred = tuple(each for each in company.barred if each != node)
        self._edit(replace(company, added=(*company.added, node), barred=barred))

    def remove_backup(self, number: int, node: int) -> None:
        """Remove a backup from a company.  Unless an administrator had added it, another node replaces it."""
        what = f"remove node {node} from company {number}"
        company = self._company(number, what)
        if node not in company.wanted:
            raise UsageError(f"cannot {what}: it is not one of the backups {list(company.wanted)}")
        if len(self._staying() - {company.leader, node}) < self._store.group_config().replicas:
            raise UsageError(f"cannot {what}: no other node can replace it. Add a node first")
        added = tuple(each for each in company.added if each != node)
        self._edit(replace(company, added=added, barred=(node,)))

    def drain(self, node: int, then: Callable[[], None]) -> None:
        """Replace a node in all its companies, and call `then` once it can leave."""
        group_config = self._group_config(f"drain node {node}")
        if node not in self._store.nodes():
            raise UsageError(
                f"cannot drain node {node}: it is not one of the live nodes {list(self._store.nodes())}"
            )
        if not self._staying() - {node}:
            raise UsageError(f"cannot drain node {node}: no other node can take its data. Add a node first")
        self._waiting.append(then)
        self.replan(replace(group_config, draining=tuple(sorted({*group_config.draining, node}))))

    def cancel_drain(self, node: int) -> None:
        """Let a draining node be a backup again."""
        group_config = self._store.group_config()
        if node in group_config.draining:
            self.replan(
                replace(group_config, draining=tuple(each for each in group_config.draining if each != node))
            )

    def _staying(self) -> set[int]:
        return set(self._store.nodes()) - set(self._store.group_config().draining)

    def _group_config(self, what: str) -> GroupConfig:
        group_config = self._store.group_config()
        if not group_config.replicas:
            raise UsageError(f"cannot {what}: the cluster has no replicas. Start it with --replicas 1")
        return group_config

    def _company(self, number: int, what: str) -> Company:
        led = {each.number: each for each in self._group_config(what).companies if each.leader != NO_LEADER}
        if number not in led:
            raise UsageError(f"cannot {what}: there is no such company. Choose one of {list(led)}")
        return led[number]

    def _edit(self, company: Company) -> None:
        group_config = self._store.group_config()
        companies = tuple(
            company if each.number == company.number else each for each in group_config.companies
        )
        self.replan(replace(group_config, companies=companies))
