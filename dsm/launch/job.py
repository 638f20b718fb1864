"""Runs a program once: starts its managers and workers, stops them, and chooses the exit status.

`run` returns once all descendants of this process have exited.  If this process is killed, the kernel kills
the workers and wakes the managers (`dsm.system.processes.parent_death`).  The managers then kill the workers'
process groups and exit (`dsm.system.processes.manager_process`).

This table lists the ways in which a run can end.  After a failure, all workers are gone within two seconds,
because `STOP_S` + `BLAME_S` is less than that.

=======================  ==========================================  ==============================
cause                    signals sent to the workers                 exit status
=======================  ==========================================  ==============================
all workers exited       none                                        0, or that of the first failure
a worker failed          SIGTERM, SIGKILL after `STOP_S`             that of the worker
a manager exited         the same                                    that of the manager, at least 1
--timeout                the same                                    124
SIGTERM, HUP, QUIT       that signal, SIGKILL after `STOP_S`         128 + signal
SIGINT                   SIGINT; after `INTERRUPT_S`, the same       130, or 0 if all workers exit
                         as for a failure                            with 0
a second such signal     SIGKILL                                     that of the first signal
stdout or stderr closed  SIGTERM, SIGKILL after `STOP_S`             141
=======================  ==========================================  ==============================

With replicas, the loss of a node ends only that node's processes (`dsm.launch.losses`).  A worker's
failure may be the first sign of such a loss, so it ends the job only if its node is still alive a little
later.

The same rules apply to processes on other hosts (`dsm.launch.hosts.remote`).  A lost host counts as a
dead manager.
"""

import errno
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from dsm.base.settings import settings
from dsm.launch import tracebacks
from dsm.launch.callers import Caller, CallerListener
from dsm.launch.debugging import DebuggerPrompt
from dsm.launch.duplicates import DuplicateFilter
from dsm.launch.hosts.remote import HostGroup, RemoteNode, RemoteWorker
from dsm.launch.losses import NodeLosses
from dsm.launch.managers import LaunchedManager, ManagerGroup
from dsm.launch.signals import Signals
from dsm.launch.starter import Starter
from dsm.launch.stdio import Keyboard, Relay, Sink, output_sinks
from dsm.launch.stuck import StuckWatch
from dsm.system import log
from dsm.system.loop import Loop
from dsm.system.processes import children, cpu_binding
from dsm.system.processes.children import STOP_S, LaunchedWorker, worker_environment
from dsm.system.processes.manager_process import DRAINED_STATUS, GroupConfigReport, manager_command
from dsm.system.processes.progress import STALL_S

#: How many seconds workers have to exit on their own after Ctrl-C.
INTERRUPT_S = 5.0
#: If a worker blames another process for its failure, the launcher waits this many seconds for another worker
#: to fail.  If none does, it reports the first worker as the cause.
BLAME_S = 0.5

_ENDING = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_FORWARDED = (signal.SIGWINCH, signal.SIGUSR1, signal.SIGUSR2)
_HANDLED = (signal.SIGINT, signal.SIGTSTP, signal.SIGCONT, *_ENDING, *_FORWARDED)

_AnyWorker = LaunchedWorker | RemoteWorker | Starter
_AnyManager = LaunchedManager | RemoteNode


class JobOptions(NamedTuple):
    """Options for a run; `dsm run --help` explains them."""

    #: The command line of each worker.
    command: Sequence[str]
    ranks: int
    nodes: int = 1
    replicas: int = 0
    timeout_s: float | None = None
    #: What happens to the other workers after one fails: ``"stop"`` or ``"continue"``.
    on_failure: str = "stop"
    #: When to print the rank before each line: ``"auto"`` (only on a terminal), ``"always"`` or ``"never"``.
    prefix: str = "auto"
    #: The cluster's secret; None for a random one.
    secret: str | None = None
    #: Host name -> its ranks; None to run all nodes on this machine.
    hosts: Mapping[str, range] | None = None
    #: Names of additional variables to set on the hosts.
    exported: Sequence[str] = ()
    checks_races: bool = False
    #: The socket to rank 0, if that is the process which has called `dsm.start`.
    starter_fd: int | None = None


def run(options: JobOptions) -> int:
    """Run a program; return its exit status."""
    sys.stdout.flush()
    sys.stderr.flush()
    return _ProgramRun(options).run()


class _ProgramRun:
    """The state of one run."""

    def __init__(self, options: JobOptions) -> None:
        self._options = options
        self._loop = Loop()
        self._stdout, self._stderr = output_sinks(self._loop, self._output_broken)
        self._signals = Signals(self._loop, _HANDLED, self._signalled)
        log.redirect(lambda line: self._stderr.write(self, line.encode("utf-8", "backslashreplace")))
        self._managers = self._create_group()
        self._losses = NodeLosses(deal_ranks(options.ranks, options.nodes))
        #: Node -> its processors, unless it may use all.
        self._processors: Mapping[int, Sequence[int]] = {}
        if not options.hosts and os.environ.get("OMP_NUM_THREADS", "1") == "1":
            self._processors = cpu_binding.deal_processors(
                cpu_binding.usable_processors(), self._losses.ranks
            )
        #: Failed workers whose node may be about to die.
        self._doubtful: list[_AnyWorker] = []
        self._workers: list[_AnyWorker] = []
        self._relays: list[Relay] = []
        #: The relays for each rank's standard output and standard error.
        self._outputs: dict[int, Relay] = {}
        self._errors: dict[int, Relay] = {}
        self._duplicates = DuplicateFilter(self._loop, options.ranks, self._print)
        self._keyboard: Keyboard | None = None
        self._callers = CallerListener(self._loop, self._heard)
        may_read = os.isatty(0) or not options.hosts  # a pipe or file is forwarded to rank 0's host
        self._debuggers = DebuggerPrompt(
            self._loop, self._print, self._prompt_changed, options.ranks, may_read
        )
        self._stuck = StuckWatch(options.ranks, self._diagnose, self._print)
        fd = options.starter_fd
        self._starter = None if fd is None else Starter(self._loop, fd, self._starter_left)
        #: True once the launcher is stopping the run.  Later failures are consequences, so they are ignored.
        self._ending = False
        self._killed = False
        self._interrupted = False
        #: The exit status if the launcher itself ended the run.  If None, use that of `_first_failed`, or 0.
        self._status: int | None = None
        #: The process that failed first.
        self._first_failed: _AnyWorker | _AnyManager | None = None
        #: The first worker that failed and blamed another process.
        self._blaming: _AnyWorker | None = None
        #: The summary for ``--profile``.
        self._profile = ""
        #: The exit status and the messages of the race check.
        self._races: tuple[int, list[str]] = 0, []

    def run(self) -> int:
        children.become_subreaper(True)
        with self._signals:
            try:
                if self._options.timeout_s is not None:
                    self._loop.call_later(self._options.timeout_s, self._timed_out)
                self._start_managers()
                self._start_workers()
                self._loop.run_until(lambda: self._workers_ended() and (self._ending or not self._doubtful))
            finally:
                self._end()
            self._flush()
            self._print_profile()
            for message in self._races[1]:
                self._print(message)
            self._report()
            for line in self._losses.summary(self._status is None and self._first_failed is None):
                self._print(line)
            self._flush()
        self._loop.close()
        children.become_subreaper(False)
        return self._exit_status() or self._races[0]

    # -- start -------------------------------------------------------------------------------------------

    def _create_group(self) -> ManagerGroup | HostGroup:
        options = self._options
        common = (self._manager_failed, self._reported, options.secret)
        if options.hosts:
            return HostGroup(self._loop, self._stderr, options.hosts, options.exported, *common)
        command = [*manager_command(), "--ranks", str(options.ranks)]
        return ManagerGroup(self._loop, self._stderr, command, options.nodes, *common)

    def _start_managers(self) -> None:
        for start in (self._managers.start_first, self._managers.start_others):
            if self._ending:
                return
            start()
            self._loop.run_until(lambda: self._ending or not self._managers.is_starting)
        if self._options.replicas and not self._loop.run_until(
            lambda: self._ending or self._losses.is_protected, STALL_S
        ):
            self._fail(f"the backups were not ready after {STALL_S:.0f} s. Run with DSM_LOG=info for details")

    def _start_workers(self) -> None:
        if isinstance(self._managers, HostGroup) and not self._ending:  # hosts join in any order
            self._losses.ranks = [node.ranks for node in self._managers]
        managers: list[_AnyManager] = [*self._managers]
        for manager, ranks in zip(managers, self._losses.ranks, strict=False):
            if isinstance(manager, LaunchedManager) and manager.node in self._processors:
                cpu_binding.bind(manager.pid, self._processors[manager.node])
            for rank in ranks:
                if self._ending:
                    return
                try:
                    self._start_worker(rank, manager)
                except OSError as error:
                    self._fail(f"cannot start rank {rank}: {error.strerror}")

    def _start_worker(self, rank: int, manager: _AnyManager) -> None:
        if rank == 0 and self._starter:
            self._add_relays(rank, -1, -1)
            self._workers.append(self._starter)
            self._starter.admit(manager.socket, self._options.ranks, self._processors.get(0, ()))
            return
        stdin, keyboard_pipe = self._open_input() if rank == 0 else (subprocess.DEVNULL, -1)
        try:
            if isinstance(manager, RemoteNode):
                manager.heard = self._heard
                relays = self._add_relays(rank, -1, -1)
                self._workers.append(
                    manager.start_worker(rank, self._options.command, stdin, relays, self._worker_ended)
                )
            else:
                self._workers.append(self._start_local_worker(rank, manager, stdin))
        finally:
            if keyboard_pipe >= 0:
                os.close(stdin)
        if keyboard_pipe >= 0:
            self._keyboard = Keyboard(self._loop, 0, keyboard_pipe)

    def _start_local_worker(self, rank: int, manager: LaunchedManager, stdin: int) -> LaunchedWorker:
        managers, size = self._managers, self._options.ranks
        assert isinstance(managers, ManagerGroup)

        def prepare(pid: int) -> None:
            # Tell every manager about a worker's process group before the worker can start other processes.
            managers.guard(pid)
            if manager.node in self._processors:
                cpu_binding.bind(pid, self._processors[manager.node])

        before_exec = children.before_exec(prepare)
        environment = worker_environment(manager.socket, rank, size, size) | self._callers.variables(rank)
        worker = LaunchedWorker(rank, manager.node, self._options.command, environment, stdin, before_exec)
        log.logger.info("rank %d is process %d on node %d", rank, worker.pid, manager.node)
        relays = self._add_relays(rank, worker.stdout_fd, worker.stderr_fd)

        def ended(_: int) -> None:
            if worker.has_ended():
                self._loop.unwatch(worker.pidfd)
                for relay in relays:
                    relay.drain()
                self._worker_ended(worker)

        self._loop.watch(worker.pidfd, ended)
        return worker

    def _add_relays(self, rank: int, stdout_fd: int, stderr_fd: int) -> list[Relay]:
        write = partial(self._duplicates.write, rank)
        relays = [
            Relay(self._loop, fd, sink, self._prefix(rank, sink), partial(write, is_stderr))
            for fd, sink, is_stderr in ((stdout_fd, self._stdout, False), (stderr_fd, self._stderr, True))
        ]
        self._relays += relays
        self._outputs[rank], self._errors[rank] = relays
        return relays

    def _open_input(self) -> tuple[int, int]:
        """Open rank 0's standard input.

        Returns the descriptor for rank 0 and the write end of a pipe to rank 0.  The pipe is needed only for
        input from a terminal; without it, the second value is -1.
        """
        if sys.stdin is None:  # it was closed, and descriptor 0 now has another use
            return subprocess.DEVNULL, -1
        if os.isatty(0):
            return os.pipe2(os.O_CLOEXEC)
        return 0, -1

    def _prefix(self, rank: int, sink: Sink) -> bytes:
        prefix = self._options.prefix
        if prefix == "always" or (prefix == "auto" and sink.is_terminal):
            return b"[%*d] " % (len(str(self._options.ranks - 1)), rank)
        return b""

    # -- calls from the ranks ----------------------------------------------------------------------------

    def _heard(self, caller: Caller, message: str) -> None:
        if not message:
            self._debuggers.leave(caller)
        elif not self._ending:
            handlers: dict[str, Callable[..., None]] = {
                "debug": self._debuggers.request,
                "line": self._debuggers.read_line,
                "blocked": self._stuck.blocked,
            }
            verb, *numbers = message.split()
            handlers[verb](caller, *map(int, numbers))

    def _prompt_changed(self, debugged: int | None, needs_keyboard: bool) -> None:
        for rank, relay in self._outputs.items():
            relay.shows_prompts = relay.sink.is_terminal or rank == debugged
        if self._keyboard:
            self._keyboard.lend(needs_keyboard)

    def _diagnose(self, rank: int, blocked: list[int], then: Callable[[list[str]], None]) -> None:
        managers: list[_AnyManager] = [*self._managers]
        for manager, ranks in zip(managers, self._losses.ranks, strict=False):
            if rank in ranks:
                manager.request_diagnosis(blocked, then)

    # -- failures ----------------------------------------------------------------------------------------

    def _manager_failed(self, manager: _AnyManager | None, message: str) -> None:
        if self._ending:
            return
        if manager is None or not manager.socket:
            self._fail(message)
            return
        if isinstance(self._managers, ManagerGroup):
            self._managers.read_reports()
        if self._losses.has_replicas and self._workers:
            self._node_lost(manager)
            return
        self._print(message)
        self._first_failed = self._first_failed or manager
        if self._options.on_failure == "stop":
            self._stop(signal.SIGTERM)

    def _reported(self, report: GroupConfigReport) -> None:
        if self._ending:
            return
        self._losses.update(report)
        for manager in self._managers:
            if manager.node in report.dead and self._workers:
                self._node_lost(manager)

    def _node_lost(self, manager: _AnyManager) -> None:
        """With replicas, end the processes of a node that died or was declared dead."""
        node, losses = manager.node, self._losses
        workers = [worker for worker in self._workers if worker.node == node]
        if node in losses.lost or self._ending:
            return
        if isinstance(manager, LaunchedManager):
            manager.await_exit()
        if has_ended := manager.has_ended():
            has_left = manager.status == DRAINED_STATUS
        else:  # this runs again when it exits
            has_left = node in losses.drained and not manager.is_stopped
        if has_left and all(worker.status in (None, 0) for worker in workers):
            return
        losses.unfinished += sum(worker.status != 0 for worker in workers)
        losses.lost[node] = (
            f"its manager ended with {manager.describe_end()}" if has_ended else "it stopped answering"
        )
        if has_left:
            losses.lost[node] = "it was drained before its ranks had finished"
        if isinstance(manager, RemoteNode) and not manager.cause:
            losses.lost[node] += f" (host {manager.name})"
        self._doubtful = [worker for worker in self._doubtful if worker.node != node]
        if losses.is_fatal:
            self._stop(signal.SIGTERM)
            return
        self._print(losses.describe(node))
        manager.signal_group(signal.SIGKILL)
        for worker in workers:  # they have a moment to handle NodeLostError
            self._rank_died(worker)
            self._loop.call_later(STOP_S, partial(worker.signal_group, signal.SIGKILL))

    def _rank_died(self, worker: _AnyWorker) -> None:
        """Tell every manager, because any of them may be about to die too."""
        for manager in self._managers:
            manager.rank_died(worker.rank, worker.node)

    def _workers_ended(self) -> bool:
        return all(worker.status is not None for worker in self._workers)

    def _worker_ended(self, worker: _AnyWorker) -> None:
        self._duplicates.rank_ended(worker.rank, worker.status != 0, self._ending and bool(worker.killed_by))
        self._stuck.rank_ended(worker.rank)
        if isinstance(worker, RemoteWorker) and worker.host.is_closed:
            self._debuggers.host_lost(worker.host)
        log.logger.info("%s ended with %s", self._name(worker), worker.describe_end())
        if worker.status == 0 or self._ending or self._interrupted:
            return
        if isinstance(self._managers, ManagerGroup):  # on another host, the agent has done this
            self._managers.read_reports()
            if not self._losses.has_replicas:
                self._managers.report_ends()
        if not self._losses.has_replicas:
            self._worker_failed(worker)
            return
        self._reported(self._losses.report)  # a drained node counts as lost if its rank still needed it
        if worker.node not in self._losses.lost:
            self._doubtful.append(worker)
            is_victim = worker.killed_by or tracebacks.blames_a_peer(bytes(self._errors[worker.rank].tail))
            delay = settings.host_failure_grace if is_victim else BLAME_S
            self._loop.call_later(delay, partial(self._settle, worker))

    def _starter_left(self, is_orderly: bool) -> None:
        self._duplicates.rank_ended(0, False, False)
        self._loop.call_later(INTERRUPT_S * is_orderly, lambda: self._stop(signal.SIGTERM))

    def _settle(self, worker: _AnyWorker) -> None:
        """Count a worker's failure, unless its node has been lost since."""
        if worker in self._doubtful:
            self._doubtful.remove(worker)
            if not self._ending:
                self._worker_failed(worker)

    def _worker_failed(self, worker: _AnyWorker) -> None:
        if self._options.on_failure == "continue" and self._options.ranks > 1:
            self._rank_died(worker)
            self._print(f"{self._name(worker)} failed with {worker.describe_end()}; the others continue")
        if not tracebacks.blames_a_peer(bytes(self._errors[worker.rank].tail)):
            self._set_first_failed(worker)
        elif self._blaming is None and self._first_failed is None:
            self._blaming = worker
            self._loop.call_later(BLAME_S, lambda: self._set_first_failed(worker))

    def _set_first_failed(self, worker: _AnyWorker) -> None:
        """Record `worker` as the cause of the failure, unless the cause is already known."""
        if self._first_failed is None and not self._ending and not self._interrupted:
            self._first_failed = worker
            if self._options.on_failure == "stop":
                self._stop(signal.SIGTERM)

    def _timed_out(self) -> None:
        if not self._ending and not (self._workers and self._workers_ended()):
            limit = f"{self._options.timeout_s:g} s (--timeout)"
            self._print(f"stopped after {limit}: the program had not finished")
            self._status = 124
            self._stop(signal.SIGTERM)

    def _output_broken(self, error: OSError) -> None:
        if self._ending:
            return
        if error.errno != errno.EPIPE:
            self._fail(f"cannot write the program's output: {error.strerror}. All ranks were stopped")
            return
        self._status = 128 + signal.SIGPIPE
        self._stop(signal.SIGTERM)

    def _fail(self, message: str) -> None:
        self._print(message)
        self._status = 1
        self._stop(signal.SIGTERM)

    # -- signals -----------------------------------------------------------------------------------------

    def _signalled(self, number: int) -> None:
        if number == signal.SIGTSTP:
            self._suspend()
        elif number == signal.SIGCONT:
            self._resume()
        elif number in _FORWARDED:
            self._signal_workers(number)
        elif self._interrupted:
            self._kill()
        else:
            self._interrupted = True
            if self._status is None and self._first_failed is None:
                self._status = 128 + number
            if number == signal.SIGINT and not self._ending and self._workers:
                self._signal_workers(number)
                self._loop.call_later(INTERRUPT_S, lambda: self._stop(signal.SIGTERM))
            else:
                self._stop(number)

    def _suspend(self) -> None:
        """Stop the workers, the managers and this process.

        The managers are stopped because their timeouts would otherwise expire.  The workers get SIGSTOP
        because the kernel ignores SIGTSTP in a session without a terminal.
        """
        self._signal_workers(signal.SIGSTOP)
        self._managers.signal(signal.SIGSTOP)
        self._signals.stop_self()
        self._resume()

    def _resume(self) -> None:
        self._managers.signal(signal.SIGCONT)
        self._signal_workers(signal.SIGCONT)
        if self._keyboard:
            self._keyboard.resume()
        self._debuggers.resume()

    def _signal_workers(self, number: int) -> None:
        for worker in self._workers:
            worker.signal_group(number)

    def _stop(self, number: int) -> None:
        """Ask all workers to exit, and kill any that are still running after `STOP_S`."""
        if not self._ending:
            self._ending = True
            self._debuggers.close()
            self._signal_workers(number)
            self._signal_workers(signal.SIGCONT)  # a stopped process cannot exit
            self._loop.call_later(STOP_S, lambda: self._signal_workers(signal.SIGKILL))

    def _kill(self) -> None:
        self._ending = self._killed = True
        self._signal_workers(signal.SIGKILL)
        self._managers.signal(signal.SIGKILL)

    # -- end ---------------------------------------------------------------------------------------------

    def _end(self) -> None:
        """Stop every process of the run, and return when all of them are gone."""
        if self._first_failed is None and not self._interrupted:
            self._first_failed = self._blaming
        if not self._workers_ended():  # an exception in this process interrupted the run
            self._stop(signal.SIGTERM)
        self._ending = True
        self._loop.run_until(self._workers_ended)
        children.end_descendants(self._loop, self._managers.pids, self._killed)
        if self._keyboard:
            self._keyboard.close()
        self._debuggers.close()
        self._callers.close()
        if isinstance(self._managers, ManagerGroup):
            self._profile = self._managers.end_profile(lambda: self._killed)
        if self._options.checks_races and self._workers:
            self._races = self._finish_race_check()
        self._managers.end()
        if isinstance(self._managers, HostGroup):
            self._profile = "".join(node.profile for node in self._managers)
        for relay in self._relays:
            relay.drain()
            relay.close()
        self._duplicates.close()
        for worker in self._workers:
            if isinstance(worker, LaunchedWorker):
                self._loop.unwatch(worker.pidfd)
                worker.reap()
        children.reap_all()

    def _print_profile(self) -> None:
        if self._profile:
            self._stderr.write(self, self._profile.encode())
        elif settings.profile and self._workers:
            self._print("got no profile: no rank called dsm.attach(), or the first node did not answer")

    def _finish_race_check(self) -> tuple[int, list[str]]:
        from dsm.launch.questions import race_verdict  # other jobs start faster without msgspec
        from dsm.system import race_report

        managers: list[_AnyManager] = [*self._managers]
        verdicts: list[tuple[int, list[str]]] = []
        if asked := next((it for it in managers if not it.has_ended()), None):
            has_failed = self._status is not None or self._first_failed is not None
            node_timeout_s = INTERRUPT_S if has_failed else settings.page_timeout
            asked.request_races(node_timeout_s, lambda status, messages: verdicts.append((status, messages)))
            timeout_s = race_report.answer_timeout_s(node_timeout_s)
            self._loop.run_until(lambda: bool(verdicts) or self._killed or asked.has_ended(), timeout_s)
        return verdicts[0] if verdicts else race_verdict(None)

    def _report(self) -> None:
        """Name the worker that failed first, and repeat its error if that is hard to find on the screen."""
        worker = self._first_failed
        if not isinstance(worker, _AnyWorker) or (self._options.ranks == 1 and not worker.killed_by):
            return
        error = tracebacks.last_traceback(bytes(self._errors[worker.rank].tail))
        text = f"{self._name(worker)} failed first, with {worker.describe_end()}. "
        if self._options.on_failure == "stop" and self._options.ranks > 1:
            text += "The other ranks were stopped. "
        if not self._duplicates.is_evident(worker.rank):
            text += f"Its last output on standard error:\n{error}" if error else "It printed no error"
        elif not self._duplicates.is_shared(worker.rank):
            text += f"Its error output above ends with:\n{tracebacks.last_line(error.encode())}"
        self._print(text.rstrip())

    def _flush(self) -> None:
        """Wait until all output has been written or a second signal arrives, however long that takes."""
        self._loop.run_until(lambda: (self._stdout.empty and self._stderr.empty) or self._killed)

    def _exit_status(self) -> int:
        if self._interrupted and self._status == 130 and all(worker.status == 0 for worker in self._workers):
            return 0 if self._workers else 130
        if self._status is not None:
            return self._status
        if self._first_failed is None:
            return self._losses.exit_status()
        return self._first_failed.status or 1

    def _name(self, worker: _AnyWorker) -> str:
        if isinstance(worker, RemoteWorker):
            return f"rank {worker.rank} (on {worker.host.name})"
        return f"rank {worker.rank}" + (f" (node {worker.node})" if self._options.nodes > 1 else "")

    def _print(self, message: str) -> None:
        self._stderr.write(self, f"dsm run: {message}\n".encode("utf-8", "backslashreplace"))


def deal_ranks(ranks: int, nodes: int) -> list[range]:
    """Divide the ranks among the nodes, in contiguous blocks whose lengths differ by at most one.

    Neighbouring ranks usually work on neighbouring data, so this keeps most shared data on one node.

    >>> deal_ranks(5, 2)
    [range(0, 3), range(3, 5)]
    """
    short, longer = divmod(ranks, nodes)
    starts = [node * short + min(node, longer) for node in range(nodes + 1)]
    return [range(start, stop) for start, stop in itertools.pairwise(starts)]
