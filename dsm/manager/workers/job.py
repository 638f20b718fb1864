"""Answers the requests with which a worker attaches, learns about its job, and retires."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from dsm.errors import Status
from dsm.manager.events import Event
from dsm.manager.peers.messaging import Messenger
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.workers.job_host import JobHost
from dsm.manager.workers.rank_scripts import RankScripts
from dsm.manager.workers.session import Sessions, WorkerSession, relay
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.system import log
from dsm.system.loop import Loop
from dsm.system.processes import proc
from dsm.system.processes.manager_process import HostPlan
from dsm.system.processes.pidfd import open_pidfd


@dataclass(eq=False, repr=False)
class Job:
    """Gives this node's workers their ranks, takes them back, and answers questions about the cluster.

    Parameters
    ----------
    sessions, members, client, loop
        This node's workers, connections and event loop.
    ranks
        Ranks of the job; 0 without a launcher.
    store_key, node_fd, doorbell_fd
        Each worker gets the store's key, and the descriptors of the node's control block and doorbell.
    """

    _sessions: Sessions
    _members: Messenger
    _client: CoordinatorClient
    _loop: Loop
    _ranks: int
    _store_key: bytes
    _node_fd: int
    _doorbell_fd: int

    def __post_init__(self) -> None:
        self._pidfd = open_pidfd(os.getpid())
        #: The process for which this node was started, until it attaches or exits.
        self.owner: int | None = None
        self._launcher_reports_races = False
        #: Set under mpirun, mpiexec and srun.
        self._scripts: RankScripts | None = None
        #: Set if such a job spans several hosts.
        self._host: JobHost | None = None
        #: A worker that is still attached must lose its locks.
        self.on_retired: Event[WorkerSession] = Event()
        #: A worker waits inside ``exit``, and no longer uses its pages.
        self.on_finished: Event[WorkerSession] = Event()
        self._sessions.on(control.Attach, self._attach)
        self._sessions.on(control.Retire, self._retire)
        self._sessions.on(control.Linger, self._linger)
        self._sessions.on(control.FindAncestor, self._find_ancestor)
        self._sessions.on(control.LocateNode, self._locate)
        self._sessions.on(
            control.ListNodes, lambda it, n, _: it.answer(n, control.NodeList(self._members.nodes))
        )
        self._sessions.on(control.CountWorkers, partial(relay, self._client, control.WorkerCount))
        self._sessions.on_gone.subscribe(self._report_gone)

    def expect_owner(self, pid: int, on_exit: Callable[[], None]) -> None:
        """Make a process the `owner` if it exists, and call `on_exit` when it exits."""

        def exited() -> None:
            self.owner = None
            on_exit()

        if self._loop.watch_exit(pid, exited):
            self.owner = pid

    def leave_races_to_launcher(self) -> None:
        """Tell workers not to report races, because `dsm run` does."""
        self._launcher_reports_races = True

    def follow(self, daemon: int, variable: str, plan: HostPlan | None, on_empty: Event[[]]) -> None:
        """Watch the ranks that a launcher's daemon has started.  With a `plan`, stop when the job ends."""
        local_size = plan.local_size if plan else self._ranks
        self._scripts = RankScripts(
            self._loop, self._client, self._members.node, daemon, variable, local_size
        )
        self._sessions.on_leaving.subscribe(self._scripts.remove_worker)
        if plan is not None:
            self._host = JobHost(plan, self._loop, self._sessions, self._members, self._client, self._finish)
            on_empty.subscribe(self._host.review)

    def close(self) -> None:
        """Delete the job's files on this host."""
        if self._host is not None:
            self._host.remove_join_token()

    def _attach(self, session: WorkerSession, number: int, body: control.Attach) -> None:
        if session.pid == os.getpid():  # gVisor reports the caller as the peer of every socket
            session.pid = body.pid
        self._sessions.admit(session)
        # A program's main process is rank 0 of 1, even if its pool workers attached first.
        is_main = session.pid == self.owner and not self._ranks
        if is_main:
            self.owner = None
        elif self.owner is not None and not self._ranks:
            self._client.tell(session.worker, meta.TakeRank(0, True))  # reserves the rank

        def taken(reply: meta.RankTaken) -> None:
            session.rank, session.program = reply.rank, body.program
            session.holds_rank = not reply.shares_rank
            if self._scripts:
                self._scripts.add_worker(session)
            log.logger.info(
                "worker %d (rank %d, process %d) attached", session.worker, reply.rank, session.pid
            )
            attached = control.Attached(
                node=self._members.node,
                worker=session.worker,
                rank=reply.rank,
                size=1 if is_main else reply.size,
                manager_pid=os.getpid(),
                cluster=self._members.cluster.hex(),
                launched=self._ranks > 0,
                store_key=self._store_key,
                tls=self._members.tls,
                shares_rank=reply.shares_rank,
                launcher_reports_races=self._launcher_reports_races,
            )
            fds = (self._node_fd, session.control_block_fd, self._doorbell_fd, session.nudge_fd, self._pidfd)
            if self._host is None:
                session.answer(number, attached, fds)
            else:
                self._host.admit(session, number, partial(session.answer, number, attached, fds))

        question = meta.TakeRank(0 if is_main else body.rank, body.forked)
        relay(self._client, meta.RankTaken, session, number, question, taken)

    def _find_ancestor(self, session: WorkerSession, number: int, _body: control.FindAncestor) -> None:
        ranks = {worker.pid: worker.rank for worker in self._sessions.workers.values()}
        for process in proc.lineage(session.pid):
            if process.pid in ranks:
                session.answer(number, control.Ancestor(ranks[process.pid] if self._ranks else None))
                return
        session.answer(number, control.Done())

    def _locate(self, session: WorkerSession, number: int, body: control.LocateNode) -> None:
        first = self._members.links.get(0)
        if body.node == 0 and first:  # the first node may not know the address under which others reach it
            session.answer(number, control.NodeAddress(first.peer.strip("?")))
        else:
            relay(self._client, control.NodeAddress, session, number, body)

    def _report_gone(self, session: WorkerSession) -> None:
        self._client.tell(session.worker, meta.WorkerGone(session.worker, session.left))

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
        self.on_finished(session)

    def _release_rank(self, session: WorkerSession, unlock: bool) -> None:
        self._loop.dispatch_posted()  # the worker's last releases come first
        self._client.tell(session.worker, meta.ReleaseRank(session.left))
        if unlock:
            self.on_retired(session)
