"""The manager of a node: creates its parts and connects them.

Each part has its own file.  This file handles the events that concern several parts: a node or worker exits,
a region is added or dropped, or a call is cancelled.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from dsm._native import OP_NO_REPLY, ControlBlock, node_control_block_bytes
from dsm._native.paths import FastPaths
from dsm.base.limits import PAGE_TIMEOUT_PARTS, PEER_SILENCE_S, SPIN_NS
from dsm.base.settings import (
    failure_timeout,
    fast_path,
    hints,
    host_failure_grace,
    memory_limit,
    mesh_nodes,
    page_timeout,
)
from dsm.base.types import RegionInfo, SyncObject
from dsm.errors import Status
from dsm.manager.arrays.files import FileRequests
from dsm.manager.arrays.leases import LeaseRequests
from dsm.manager.arrays.pins import RangeCalls
from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.arrays.remote_access import RemoteDriver
from dsm.manager.coordinator.joining import Joining
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.eviction.memory_limit import MemoryLimit, MemoryWatch
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.heaps.requests import HeapRequests
from dsm.manager.pages.driver import SLOT_BITS, PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.release_backups import connect_home_recovery
from dsm.manager.pages.sequential_backups import connect_backup_batches
from dsm.manager.pages.switching import SwitchDriver
from dsm.manager.peers.acceptor import PeerAcceptor
from dsm.manager.peers.companies import connect_replicator
from dsm.manager.peers.dialing import Dialer
from dsm.manager.peers.heartbeats import Heartbeats
from dsm.manager.peers.link import Inbox, Link
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.peering import Peering
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.status.administration import AdminRequests
from dsm.manager.status.observation import ObservationRequests
from dsm.manager.status.page_table import PageTableRequests
from dsm.manager.status.sharing_hints import SharingHints
from dsm.manager.status.snapshot import StatusRequests
from dsm.manager.status.statistics import StatisticsRequests
from dsm.manager.status.tracing import trace
from dsm.manager.store.driver import StoreDriver, store_key
from dsm.manager.store.object_streams import ObjectStream
from dsm.manager.store.replicated import MovableStore
from dsm.manager.store.tls_bridge import bridge_to_store
from dsm.manager.sync.local_barriers import OP_GATHERED, LocalBarriers
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.manager.sync.steady_releases import SteadyRounds
from dsm.manager.workers.job_host import JobHost
from dsm.manager.workers.rank_scripts import RankScripts
from dsm.manager.workers.session import Sessions, WorkerSession
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.calls import Op
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.membership import MetaKind
from dsm.system import log
from dsm.system.capacity import find_capacity
from dsm.system.log import LimitedLog
from dsm.system.loop import Loop
from dsm.system.processes import proc
from dsm.system.processes.manager_process import HostPlan, cluster_address

if TYPE_CHECKING:
    from dsm.system.tls.identity import TlsIdentity


class Manager:
    """The manager of one node.

    Parameters
    ----------
    name
        Name of the local socket, ``@dsm-…``.
    secret
        The cluster's secret; None for a node that no other node can join.
    ranks
        Ranks of the job; 0 without a launcher.
    listener
        The local socket, if it is already bound.
    tls
        The node's certificate, if the cluster uses TLS.
    """

    def __init__(
        self,
        name: str,
        secret: bytes | None,
        ranks: int,
        listener: socket.socket | None = None,
        tls: TlsIdentity | None = None,
    ) -> None:
        self._pidfd = os.pidfd_open(os.getpid())
        self.node_fd = os.memfd_create("dsm-node", os.MFD_CLOEXEC)
        os.ftruncate(self.node_fd, node_control_block_bytes())
        self.doorbell_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.control_block = ControlBlock(self.node_fd, self.doorbell_fd)
        self.loop = Loop(SPIN_NS, self.control_block.wait)
        self._ranks = ranks
        inbox = self._inbox = Inbox()
        inbox.connect(self.control_block)
        is_tracing = log.logger.isEnabledFor(logging.DEBUG)
        self.paths = FastPaths(self.control_block, fast_path(os.environ) and not is_tracing)
        limited = self._limited = LimitedLog(log.logger.warning, self.loop.call_later)
        secret = self._secret = secret or os.urandom(32)
        self.members = Membership(inbox, limited)
        self.members.tls = tls is not None
        self._acceptor = PeerAcceptor(self.loop, secret, self.members, inbox, limited, tls)
        self.members.mesh = mesh_nodes(os.environ)
        dialer = self._dialer = Dialer(self.loop, secret, self.members, tls)
        self._joining = Joining(self.loop, dialer, self.members, inbox)
        new_link = partial(Link, self.loop, None, inbox)
        self._peering = Peering(self.members, new_link, dialer.start, self.loop.call_later)
        self.sessions = Sessions(self.loop, self.control_block, name, limited, listener)
        self.memory_limit = MemoryLimit(memory_limit(os.environ), find_capacity())
        self._client = CoordinatorClient(self.members)
        self.role = CoordinatorRole(self.loop, self.members, self._acceptor, self._client, ranks)
        self.store: StoreDriver | None = None
        self._store_key = store_key(secret)
        #: Seconds after which a thread stops waiting for a page; 0 for never.
        self._page_timeout = page_timeout(os.environ)
        self._gives_hints = hints(os.environ)
        self._heartbeats = Heartbeats(
            self.members,
            self.loop.call_later,
            failure_timeout(os.environ),
            lambda node: node == 0 and not self.members.etcd,
        )
        #: Called when the last worker has left or died.
        self.on_empty: Callable[[], None] = lambda: None
        #: Called in each new epoch.
        self.on_epoch: Callable[[], None] = lambda: None
        #: The process for which this node was started, until it attaches or exits.
        self.owner: int | None = None
        #: Set under mpirun, mpiexec and srun.
        self.scripts: RankScripts | None = None
        #: Set if such a job spans several hosts.
        self._host: JobHost | None = None

    def start(self, listen: str | None, join: str | None) -> None:
        """Join the cluster at `join` or create a new cluster, then start accepting workers and nodes."""
        if listen:
            self._acceptor.listen(listen)
        welcome = self._joining.join(join, self.role.prepare) if join else None
        if welcome is not None:
            self._ranks = welcome.ranks
        else:
            self.role.prepare(None)
        log.identify(f"node {self.members.node}")
        self._create_parts()
        self._create_store(join)
        self._connect_parts()
        self._memory = MemoryWatch(
            self.memory_limit, self.members, self.sessions.workers, self.loop.call_later
        )
        sharing = SharingHints(
            self.sessions.workers, self.control_block, self.members, self.pages, self._gives_hints
        )
        self._memory.on_sample = sharing.check
        self.sessions.on(control.LocateNode, self._locate)
        if welcome is None:
            self.role.found_cluster()
        else:
            for dead in set(range(self.members.node)) - set(self.members.nodes):
                self.pages.node_lost(dead)
            for region in welcome.regions:
                self.pages.add_region(region)
        status = StatusRequests(
            self.sessions,
            self.control_block,
            self.members,
            self.loop.call_later,
            self.pages,
            self._pins,
            self._remote.access,
            self.sync,
            lambda: self.role.coordinator,
            self.store.objects if self.store else None,
            self._ranks,
            self.memory_limit.status,
        )
        ObservationRequests(
            self.sessions,
            self.control_block,
            self.members,
            self.loop.call_later,
            self.pages,
            self._heaps,
            status,
            self._statistics,
        )
        self.pages.fast.start(self.paths, self.loop)  # last, so that its hand-over follows all other work
        self._acceptor.start()
        self.sessions.accept_workers(cluster_address(self.members.cluster.hex()))
        self._check_silence()
        if self._page_timeout:
            self._age()
        log.logger.info(
            "serves %s, listens on %s; cluster %s, epoch %d, nodes %s",
            self.sessions.name,
            self.members.address or "nothing",
            self.members.cluster.hex(),
            self.members.epoch,
            self.members.nodes,
        )

    def _create_parts(self) -> None:
        node, links, call_later = self.members.node, self.members.links, self.loop.call_later
        timeout_ticks = PAGE_TIMEOUT_PARTS + 1 if self._page_timeout else 0
        self.replicator = connect_replicator(self.members, self._inbox, self._client, call_later)
        self.pages = PageDriver(node, self.control_block, links, self._inbox, timeout_ticks, self.replicator)
        self.pages.limit_backup_batches(self.memory_limit.limit)
        connect_backup_batches(self.pages)
        self.residency = ResidencyDriver(self.pages, self.memory_limit, call_later, self._page_timeout)
        self._pins = RangeCalls(self.pages, self.residency)
        self._remote = RemoteDriver(self.control_block, self.members, self.pages, self.memory_limit)
        release = ReleaseDriver(self.pages)
        self._home_recovery = connect_home_recovery(self.members, self.pages, release, call_later)
        ordering = Ordering(self.pages.engine.fence, release)
        self.sync = Sync(
            node,
            links,
            self.pages.wake,
            call_later,
            ordering,
            timeout_ticks,
            self.replicator,
            host_failure_grace(os.environ),
        )
        if self.paths.enabled:
            self.paths.add(self.sync.delegation.start(self.node_fd))
            self.loop.before_wait.append(self.sync.delegation.delegate)
        local_barriers = self.sync.barriers.local_barriers = LocalBarriers(self.node_fd)
        self.paths.add(local_barriers.path)
        if self.paths.enabled:
            steady = SteadyRounds(self.pages, self.sync.barriers, local_barriers)
            self.loop.before_wait.append(steady.hand_over)
            self.pages.fast.before_take_back = steady.take_back
            self.pages.fast.after_take_back = steady.resume
        self.pages.engine.interval = self.control_block.interval
        SwitchDriver(self.members, self._client, self.pages, call_later, self._review_fence)
        self.replicator.on_enabled.append(self.control_block.set_replicated)
        self._statistics = StatisticsRequests(
            self.sessions,
            self.control_block,
            self.members,
            self.pages,
            self.residency.evictor,
            self._remote.access,
            self.sync,
            self.memory_limit.status,
        )
        regions = RegionRequests(self.sessions, self._client, self.pages)
        PageTableRequests(self.sessions, self.members, call_later, self.pages)
        self._files = FileRequests(
            self.sessions, self.members, self.loop, self._client, self.pages, self._page_timeout
        )
        self._leases = LeaseRequests(self.sessions, self._client, regions, self.pages)
        self._heaps = HeapRequests(self.sessions, self.members, call_later, self._client, self.pages)
        self.administration = AdminRequests(
            self._secret,
            self.sessions,
            self.pages,
            self.members,
            call_later,
            self._client,
            ordering.release_now,
            self.stop,
        )
        regions.on_block = self._heaps.block_created
        if log.logger.isEnabledFor(logging.DEBUG):
            trace(self.pages, self._inbox)

    def _create_store(self, join: str | None) -> None:
        """Run the store, or tell workers where it is."""
        can_move = bool(self.members.etcd)
        if join and self.members.tls:  # the loop must not wait for a name server
            join = self.members.links[self.members.coordinator].peer

        def gateway() -> int | None:
            return self.members.node if can_move or self.members.group_config.replicas else None

        def redirect(session: WorkerSession, number: int, _body: control.OpenStore) -> None:
            route = control.StoreRoute(join or "", self._store_key, gateway())
            if self.members.tls:
                bridge_to_store(self.loop, self._dialer, session, number, route)
            else:
                session.answer(number, route)

        parts = self.loop, self._limited, self._heaps, self._store_key
        if can_move:
            self.store = MovableStore(*parts, self.members, self._inbox, self.replicator)
        elif not join:
            self.store = StoreDriver(*parts)
            self._acceptor.to_store = self.store.adopt
        if self.store is not None:
            self.store.gateway = gateway
        self.sessions.on(control.OpenStore, self.store.open_pair if self.store else redirect)

    def _connect_parts(self) -> None:
        self.replicator.on_enabled.append(self._heartbeats.tick)
        self.loop.on_posted = self.pages.posted
        self.loop.on_round = self.pages.tick
        self._acceptor.to_stream = partial(ObjectStream, self.loop, self.pages)
        self._inbox.families[Family.SYNC] = self.sync.message
        self._inbox.families[Family.ROOM] = self.residency.evictor.offers.receive
        calls = self.pages.calls
        calls[Op.CANCEL] = self._cancel
        calls[OP_GATHERED] = self.sync.barriers.gathered
        for op in Op:
            if op >= Op.LOCK_ACQUIRE and op != Op.CANCEL:
                calls[op] = self.sync.call
                calls[op | OP_NO_REPLY] = self.sync.post

        members = self.members
        self.pages.reach = self.sync.reach = members.reach
        self.loop.before_wait.append(partial(self._inbox.route_pending_messages, members.reach))
        self._acceptor.to_peering = self._peering.accepted
        self._peering.on_connected = self.residency.evictor.offers.link_opened
        self._peering.on_failure = self._warn_user
        members.on_change = self._take_epoch
        members.on_link_lost = self.pages.link_lost
        members.on_node_lost = self._node_lost
        members.shut_down = self._shut_down
        members.on_announcement(MetaKind.REGION_ADD, self._add_region)
        members.on_announcement(MetaKind.REGION_DROP, self._drop_region)
        members.on_announcement(MetaKind.SYNC_ADD, self._add_object)
        members.on_announcement(MetaKind.RANKS, self._ranks_missing)
        self._take_epoch()

        self.sessions.on_ending = self._remote.abandon
        self.sessions.on_ended = self._worker_gone
        self.sessions.on(control.Attach, self._attach)
        self.sessions.on(control.Retire, self._retire)
        self.sessions.on(control.Linger, self._linger)
        self.sessions.on(control.FindAncestor, self._find_ancestor)
        self.sessions.on(control.OpenSync, self._open_object)
        self.sessions.on(control.ListNodes, self._list_nodes)
        self.sessions.on(control.CountWorkers, self._count_workers)

    def follow_job(self, daemon: int, variable: str, plan: HostPlan | None = None) -> None:
        """Watch the ranks that a launcher's daemon has started.  With a `plan`, stop when the job ends."""
        local_size = plan.local_size if plan else self._ranks
        self.scripts = RankScripts(self.loop, self._client, self.members.node, daemon, variable, local_size)
        if plan is not None:
            self._host = JobHost(plan, self.loop, self.sessions, self.members, self._client, self._finish)
            self.on_empty = self._host.review

    def run(self) -> None:
        """Serve until `stop`."""
        signal.signal(signal.SIGTERM, lambda *_: self.stop())
        for ignored in (signal.SIGINT, signal.SIGHUP):  # from the terminal; the launcher handles them
            signal.signal(ignored, signal.SIG_IGN)
        self._joining.replay()
        try:
            self.loop.run()
        finally:
            self.pages.fast.plans.resume_threads()
            if self._host is not None:
                self._host.remove_join_token()
            self.members.close()
            self._acceptor.close()
            self.sessions.close()
            self.role.close()
            if self.store is not None:
                self.store.close()
            log.logger.info("ended")

    def stop(self) -> None:
        """End `run`.  Workers of this node get `NodeLostError`."""
        self.loop.stop()

    def _shut_down(self, reason: str) -> None:
        if reason:
            log.logger.warning("this node shuts down: %s", reason)
        self.stop()

    def _warn_user(self, text: str) -> None:
        for session in self.sessions.workers.values():
            if session.warn(text):
                return

    # -- time --------------------------------------------------------------------------------------------

    def _check_silence(self) -> None:
        """Regularly close the links to hosts that have stopped answering."""
        for link in list(self.members.links.values()):
            link.check_silence()
        self.loop.call_later(PEER_SILENCE_S / 3, self._check_silence)

    def _age(self) -> None:
        """Periodically time out requests that have waited too long.

        This counts ticks instead of reading the clock, so time spent suspended does not count toward a
        timeout.
        """
        self.pages.age()
        self._remote.access.age(time.monotonic_ns())
        self.sync.expire_calls()
        self.loop.call_later(self._page_timeout / PAGE_TIMEOUT_PARTS, self._age)

    # -- the cluster -------------------------------------------------------------------------------------

    def _take_epoch(self) -> None:
        self.pages.epoch = self.sync.epoch = self.members.epoch
        self.paths.set_epoch(self.members.epoch)
        self._review_fence()
        self.on_epoch()
        epoch, nodes, group_config = self.members.epoch, tuple(self.members.nodes), self.members.group_config
        self.pages.run(partial(self._home_recovery.take_epoch, epoch, nodes, group_config.replicas > 0))
        self.replicator.update(self.members.group_config)

    def _node_lost(self, node: int) -> None:
        self.pages.node_lost(node)
        self._remote.access.node_lost(node)
        self.residency.evictor.offers.node_lost(node)
        self.sync.remove_node(node)
        self._heaps.node_lost(node)
        self._files.forwarded.node_lost(node)
        self.administration.forwarded.node_lost(node)
        if self.store is not None:
            self.store.node_lost(node)

    def _review_fence(self) -> None:
        self.control_block.set_multiple_writers(bool(self.pages.engine.fence.regions))
        self.sync.barriers.review()

    def _add_region(self, region: RegionInfo, done: Callable[[], None]) -> None:
        self.pages.add_region(region)
        self._review_fence()
        done()

    def _drop_region(self, number: int, done: Callable[[], None]) -> None:
        self._leases.region_ends(number)
        self._remote.access.drop_region(number)
        self.pages.drop_region(number, done)
        self._review_fence()

    def _add_object(self, described: SyncObject, done: Callable[[], None]) -> None:
        self.sync.create_announced(described)
        done()

    def _ranks_missing(self, ranks: meta.Ranks, done: Callable[[], None]) -> None:
        self.sync.set_missing_ranks(ranks.missing)
        done()

    # -- workers -----------------------------------------------------------------------------------------

    def _cancel(self, op: int, number: int, slot: int, b: int, c: int, waiter: int, worker: int) -> None:
        """Cancel another call of the same worker; with `b`, only if it is waiting for memory."""
        target = worker << SLOT_BITS | slot
        if self.residency.withdraw(lambda other: other == target):
            self.pages.wake(target, Status.CANCELLED)
        elif not b and not self.sync.cancel(target, number):
            self.pages.cancel(target)
        self.pages.wake(waiter, Status.OK)

    def _attach(self, session: WorkerSession, number: int, body: control.Attach) -> None:
        self.sessions.admit(session)
        self._memory.recount()
        # A program's main process is rank 0 of 1, even if its pool workers attached first.
        is_main = session.pid == self.owner and not self._ranks
        if is_main:
            self.owner = None
        elif self.owner is not None and not self._ranks:
            self._client.ask(session.worker, meta.TakeRank(0, True), lambda reply: None)  # reserves the rank

        def taken(reply: meta.Reply) -> None:
            if not isinstance(reply, meta.RankTaken):
                session.refuse(number, reply)
                return
            session.rank = reply.rank
            if self.scripts:
                self.scripts.add_worker(session)
            log.logger.info(
                "worker %d (rank %d, process %d) attached", session.worker, reply.rank, session.pid
            )
            attached = control.Attached(
                node=self.members.node,
                worker=session.worker,
                rank=reply.rank,
                size=1 if is_main else reply.size,
                manager_pid=os.getpid(),
                cluster=self.members.cluster.hex(),
                launched=self._ranks > 0,
                store_key=self._store_key,
                tls=self.members.tls,
                shares_rank=reply.shares_rank,
            )
            fds = (self.node_fd, session.control_block_fd, self.doorbell_fd, session.nudge_fd, self._pidfd)
            if self._host is None:
                session.answer(number, attached, fds)
            else:
                self._host.admit(session, number, partial(session.answer, number, attached, fds))

        self._client.ask(session.worker, meta.TakeRank(0 if is_main else body.rank, body.forked), taken)

    def _find_ancestor(self, session: WorkerSession, number: int, _body: control.FindAncestor) -> None:
        ranks = {worker.pid: worker.rank for worker in self.sessions.workers.values()}
        for process in proc.lineage(session.pid):
            if process.pid in ranks:
                session.answer(number, control.Ancestor(ranks[process.pid] if self._ranks else None))
                return
        session.answer(number, control.Done())

    def _open_object(self, session: WorkerSession, number: int, body: control.OpenSync) -> None:
        def opened(reply: meta.Reply) -> None:
            if isinstance(reply, meta.FoundSync):
                self.sync.add_object(reply.object)
                session.answer(number, control.SyncOpened(reply.object))
            else:
                session.refuse(number, reply)

        self._client.ask(session.worker, body, opened)

    def _list_nodes(self, session: WorkerSession, number: int, _body: control.ListNodes) -> None:
        session.answer(number, control.NodeList(self.members.nodes))

    def _locate(self, session: WorkerSession, number: int, body: control.LocateNode) -> None:
        def located(reply: meta.Reply) -> None:
            if isinstance(reply, control.NodeAddress):
                session.answer(number, reply)
            else:
                session.refuse(number, reply)

        first = self.members.links.get(0)
        if body.node == 0 and first:  # the first node may not know the address under which others reach it
            located(control.NodeAddress(first.peer.strip("?")))
        else:
            self._client.ask(session.worker, body, located)

    def _count_workers(self, session: WorkerSession, number: int, body: control.CountWorkers) -> None:
        def counted(reply: meta.Reply) -> None:
            if isinstance(reply, control.WorkerCount):
                session.answer(number, reply)
            else:
                session.refuse(number, reply)

        self._client.ask(session.worker, body, counted)

    def rank_died(self, rank: int, node: int) -> None:
        """Pass the launcher's report of a dead rank on to the coordinator."""
        self._client.ask(-1, meta.RankDied(rank, node), lambda reply: None)

    def _retire(self, session: WorkerSession, number: int, body: control.Retire) -> None:
        self._release_rank(session, body.unlock)
        session.answer(number, control.Done())

    def _linger(self, session: WorkerSession, number: int, _body: control.Linger) -> None:
        if self._host is None:
            session.fail(number, Status.USAGE, "only the ranks of a job on several hosts can linger")
        else:
            self._host.allow_lingering(session, number)

    def _finish(self, session: WorkerSession) -> None:
        """Release everything that other workers may wait for, because this one is exiting normally."""
        session.left = True
        self._release_rank(session, unlock=True)
        self._pins.remove_worker(session.worker)

    def _release_rank(self, session: WorkerSession, unlock: bool) -> None:
        self.loop.dispatch_posted()  # the worker's last releases come first
        self._client.ask(session.worker, meta.ReleaseRank(session.left), lambda reply: None)
        if unlock:
            self.sync.remove_worker(session.worker, session.rank, died=not session.left)

    def _worker_gone(self, session: WorkerSession) -> None:
        log.logger.info("worker %d (rank %d, process %d) left", session.worker, session.rank, session.pid)
        if self.scripts:
            self.scripts.remove_worker(session)
        self._heaps.remove_worker(session)
        self._statistics.remove_worker(session.worker)
        self._client.ask(session.worker, meta.WorkerGone(session.worker, session.left), lambda reply: None)
        self._leases.remove_worker(session.worker)
        self.residency.withdraw(lambda waiter: waiter >> SLOT_BITS == session.worker)
        self.pages.remove_worker(session.worker)
        self._pins.remove_worker(session.worker)
        self.sync.remove_worker(session.worker, session.rank, died=not session.left)
        self._memory.recount()
        if not self.sessions.workers:
            self.pages.when_saved(self.on_empty)
