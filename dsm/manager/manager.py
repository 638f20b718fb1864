"""The manager of a node: joins a cluster, installs the features in order, and runs the loop.

Each feature registers its handlers and subscribes to the events that concern it.
`Membership` has the events of nodes and epochs, `Sessions` those of workers, and `RegionEvents` those of
regions.
"""

import signal
from collections.abc import Callable
from functools import partial

from dsm.errors import Status
from dsm.manager.arrays.install import install_arrays
from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.coordinator.joining import Joining
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.core import Core
from dsm.manager.events import Event
from dsm.manager.eviction.install import install_eviction
from dsm.manager.pages.install import install_pages
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.peers.install import install_peers
from dsm.manager.peers.watchdog import Watchdog
from dsm.manager.profile.profiler import NodeProfiler
from dsm.manager.status.install import install_status
from dsm.manager.status.parts import Parts, ServiceReports
from dsm.manager.sync.install import install_sync
from dsm.manager.workers.job import Job
from dsm.protocol.wire.races import ReportRaces
from dsm.services.manager.heaps.install import install_heaps
from dsm.services.manager.leases.install import install_leases
from dsm.services.manager.store.install import install_store
from dsm.system import log


class Manager:
    """The manager of one node.

    Parameters
    ----------
    core
        The node's loop and connections.
    ranks
        Ranks of the job; 0 without a launcher.  A joining node uses the cluster's number instead.
    listen
        The ``host:port`` at which to accept other nodes.
    join
        The ``host:port`` of a node of the cluster; None to found a new cluster.
    """

    def __init__(
        self, core: Core, ranks: int = 0, listen: str | None = None, join: str | None = None
    ) -> None:
        self.core = core
        members = core.members
        #: The last worker has left or died, and its writes are safe.
        self.on_empty: Event[[]] = Event()
        self.role = CoordinatorRole(
            core.loop, members, core.acceptor, core.coordinator, ranks, core.settings, core.secret
        )
        self._joining = Joining(core.loop, core.dialer, members, core.inbox)
        if listen:
            core.acceptor.listen(listen)
        welcome = self._joining.join(join, self.role.prepare) if join else None
        if welcome is None:
            self.role.prepare(None)
        log.identify(f"node {members.node}")
        self._install(welcome.ranks if welcome else ranks, join)
        members.begin_epoch()
        if welcome is None:
            self.role.found_cluster()
        else:
            for dead in set(range(members.node)) - set(members.nodes):
                self.pages.node_lost(dead)
            for region in welcome.regions:
                self.pages.add_region(region)
        core.start()
        log.logger.info(
            "serves %s, listens on %s; cluster %s, epoch %d, nodes %s",
            core.sessions.name,
            members.address or "nothing",
            members.cluster.hex(),
            members.epoch,
            members.nodes,
        )

    def _install(self, ranks: int, join: str | None) -> None:
        """Install the features.  They receive each event in this order, which matters as follows.

        * A node is lost: pages recover first, because eviction, remote access and sync then use the engine.
          Heaps redirect their requests before the store frees the dead node's objects.
        * A worker is gone: the coordinator hears first.  Pages drop its requests and arrays its pins before
          sync starts the memory release that passes its locks on.  Work that must precede all this
          subscribes to `Sessions.on_leaving`.
        * An epoch begins: pages and the fast paths take its number before sync reviews its barriers, which
          can send messages.
        """
        core = self.core
        loop, members, sessions, client = core.loop, core.members, core.sessions, core.coordinator

        watchdog = Watchdog(loop, members, core.dialer, core.acceptor)
        replicator = install_peers(
            members, core.inbox, client, watchdog, loop.call_later, core.settings.failure_timeout
        )
        job = Job(
            sessions, members, client, loop, ranks, core.acceptor.store_key, core.node_fd, core.doorbell_fd
        )
        pages, incoming, release = install_pages(core, replicator)
        residency, memory = install_eviction(core, pages)
        regions, pins, rows = install_arrays(core, job, pages, release, residency)
        leases = install_leases(core, self.role, pages, regions)
        sync = install_sync(core, self.role, job, pages, release, residency)
        heaps = install_heaps(core, pages, residency, regions)
        store = install_store(core, pages, heaps, join)
        profiler = self.profiler = NodeProfiler(core, pages, residency.evictor, sync, ranks)
        services = ServiceReports(leases, heaps.pool_counts, store.objects.status if store else None)
        parts = Parts(
            core, self.role, pages, incoming, residency, pins, rows, sync, services, profiler, ranks
        )
        self.administration = install_status(parts, memory)
        self._install_race_check(parts, release, regions, heaps.find_block)
        self.job, self.pages, self._store = job, pages, store

        # These follow all features, which must know an epoch before its takeovers begin.
        members.on_group_config.subscribe(replicator.update)
        sessions.on_workers_changed.subscribe(self._check_empty)
        loop.before_wait.append(partial(core.inbox.route_pending_messages, members.reach))
        pages.fast.start()

    def _install_race_check(
        self,
        parts: Parts,
        release: ReleaseDriver,
        regions: RegionRequests,
        find_block: Callable[[int], int | None],
    ) -> None:
        core = self.core
        if not core.members.checks_races:
            why = "this cluster does not check for races"
            core.sessions.on(ReportRaces, lambda session, number, _: session.fail(number, Status.USAGE, why))
            return
        from dsm.manager.races.driver import RaceDriver  # other managers start faster without these
        from dsm.manager.races.reports import RaceReports

        driver = RaceDriver(core, parts.pages, release, regions, parts.rows)
        reports = RaceReports(core, parts.pages, release, driver.take, find_block)
        regions.before_destroying.append(reports.flush_all)

    def _check_empty(self) -> None:
        if not self.core.sessions.workers:
            self.pages.when_saved(self.on_empty)

    def run(self) -> None:
        """Serve until `stop`."""
        signal.signal(signal.SIGTERM, lambda *_: self.stop())
        for ignored in (signal.SIGINT, signal.SIGHUP):  # from the terminal; the launcher handles them
            signal.signal(ignored, signal.SIG_IGN)
        self._joining.replay()
        try:
            self.core.loop.run()
        finally:
            self.job.close()
            self.core.close()
            self.role.close()
            if self._store is not None:
                self._store.close()
            self.profiler.close()
            log.logger.info("ended")

    def stop(self) -> None:
        """End `run`.  Workers of this node get `NodeLostError`."""
        self.core.loop.stop()
