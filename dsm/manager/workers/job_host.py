"""Ties the life of a node to a job that srun, mpirun or mpiexec runs on several hosts.

The node reports each stage to the coordinator (`RollCall`), which answers when all hosts have reached it:

* *joined*: workers finish attaching only after the answer, so every array is spread over all hosts.
* *lingering*: Slurm kills a node when the last task on its host exits.  Ranks therefore wait inside ``exit``
  (``linger.c``) until the answer.  This stage repeats if the tasks are scripts that run several programs.
* *exited*: no task is left on this host.  The node serves its pages until the answer, and then stops.
"""

import contextlib
import os
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from dsm.errors import Status
from dsm.manager.peers.messaging import ClusterView
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.workers.session import Sessions, WorkerSession
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.system.loop import Loop
from dsm.system.processes import proc
from dsm.system.processes.manager_process import HostPlan
from dsm.system.processes.progress import SharedDeadline


@dataclass(eq=False, repr=False)
class JobHost:
    """This host's part in a job.  `retire` releases the rank, locks and pins of a worker."""

    _plan: HostPlan
    _loop: Loop
    _sessions: Sessions
    _members: ClusterView
    _client: CoordinatorClient
    _retire: Callable[[WorkerSession], None]

    def __post_init__(self) -> None:
        #: The outcome of waiting for the other hosts to join; None until it is known.
        self._outcome: meta.Reply | None = None
        self._attaching: list[Callable[[], None]] = []
        #: The running processes that may still start a worker.
        self._tasks: set[int] = set()
        #: How many programs each task is running.  Only the last one lingers.
        self._programs: Counter[int] = Counter()
        #: Task whose program waits to exit -> the socket on which it waits, and the program's session.
        self._lingering: dict[int, tuple[socket.socket, WorkerSession]] = {}
        #: The stage of the unanswered report, if it is lingering or exited.
        self._reported = ""
        self._watch_tasks()
        plan, loop = self._plan, self._loop
        self._deadline = SharedDeadline(plan.deadline, plan.timeout_s, lambda: plan.progress_file)
        loop.call_later(self._deadline.left_s(), self._time_out)
        joined = meta.HostReport("joined", plan.local_size)
        loop.call_later(0, lambda: self._client.ask(-1, joined, self._started))

    def admit(self, session: WorkerSession, number: int, answer: Callable[[], None]) -> None:
        """Call `answer` once all hosts have joined.  If they do not, refuse request `number`."""
        if self._outcome is None:
            self._attaching.append(partial(self.admit, session, number, answer))
        elif isinstance(self._outcome, meta.Finished):
            answer()
        else:
            session.refuse(number, self._outcome)

    def _time_out(self) -> None:
        if self._outcome is None and (left_s := self._deadline.left_s()):
            self._loop.call_later(left_s, self._time_out)
            return
        message = (
            f"only {len(self._members.nodes)} of the job's hosts joined in time. Check that a rank on every "
            f"host calls dsm.attach() and can reach this node at {self._members.address}, and that "
            "DSM_RENDEZVOUS (default: the home directory) is shared. To wait longer, set DSM_JOIN_TIMEOUT"
        )
        self._started(control.Failed(Status.NODE_LOST, message))

    def _started(self, outcome: meta.Reply) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self.remove_join_token()
            while self._attaching:
                self._attaching.pop()()
            self.review()

    def remove_join_token(self) -> None:
        """Delete this host's files that contain the join token."""
        for path in self._plan.join_token_files:
            with contextlib.suppress(OSError):
                os.unlink(path)

    def _watch_tasks(self) -> None:
        if variable := self._plan.task_variable:
            for task in proc.tasks(self._plan.daemon, variable):
                may_be_rank = task.is_fork or task.rank is not None or proc.is_confined(task.pid)
                if task.pid != os.getpid() and may_be_rank:
                    self._watch(task.pid)
        else:
            self._watch(self._plan.daemon)

    def _watch(self, task: int) -> None:
        if task not in self._tasks and self._loop.watch_exit(task, partial(self._task_exited, task)):
            self._tasks.add(task)

    def _task_exited(self, task: int) -> None:
        self._tasks.remove(task)
        if task in self._lingering:
            self._lingering.pop(task)[0].close()
        self.review()

    def allow_lingering(self, session: WorkerSession, number: int) -> None:
        """Answer request `number` with the socket on which the process waits when it exits."""
        ancestors = proc.lineage(session.pid)
        task = next((each.pid for each in ancestors if each.parent == self._plan.daemon), session.pid)
        self._watch(task)
        ours, theirs = socket.socketpair()
        self._programs[task] += 1
        with theirs:
            self._loop.watch(ours.fileno(), lambda _: self._exiting(task, ours, session))
            session.answer(number, control.Done(), (theirs.fileno(),))

    def _exiting(self, task: int, sock: socket.socket, session: WorkerSession) -> None:
        self._loop.unwatch(sock.fileno())
        self._programs[task] -= 1
        if not sock.recv(1) or self._programs[task] or task in self._lingering or task not in self._tasks:
            sock.close()
            return
        self._lingering[task] = sock, session
        for worker in list(self._sessions.workers.values()):
            if worker.pid == session.pid:  # the program may have closed its node and attached again
                self._retire(worker)
        self._client.tell(-1, meta.RankDied(session.rank, self._members.node, True))
        self.review()

    def review(self) -> None:
        """Report the next stage if this host has reached it."""
        is_idle = not self._tasks and not self._sessions.workers
        if not isinstance(self._outcome, meta.Finished):
            if is_idle:
                self._loop.stop()
        elif is_idle:
            self._report(meta.HostReport("exited"), self._loop.stop)
        elif self._lingering and self._lingering.keys() == self._tasks:
            scripts = tuple(each.rank for task, (_, each) in self._lingering.items() if each.pid != task)
            self._report(meta.HostReport("lingering", ranks=scripts), self._let_exit)

    def _report(self, report: meta.HostReport, then: Callable[[], None]) -> None:
        if self._reported != report.stage:
            self._reported = report.stage
            self._client.ask(-1, report, lambda _: then())

    def _let_exit(self) -> None:
        self._reported = ""
        for sock, _ in self._lingering.values():
            sock.close()
        self._lingering.clear()
