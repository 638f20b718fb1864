"""Entry point of a manager process: ``python -m dsm.manager``.

The process exits on SIGTERM or when its launcher dies (`Guard`).  With ``--private``, it also exits once its
last worker has left and its ``--owner`` has attached or exited.
"""

import argparse
import contextlib
import gc
import json
import os
import resource
import secrets
import signal
import socket
import sys

if __name__ == "__main__":
    gc.disable()  # until the manager is ready
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # importing numpy would start a spinning thread for each core

# Deep in a chain of imports, this one can straddle two chunks of CPython's frame stack.  The interpreter then
# maps and unmaps a chunk hundreds of times, which slows down the start.
import numpy.typing  # noqa: F401

from dsm.base.settings import Settings
from dsm.errors import DSMError, LimitError
from dsm.manager.core import Core
from dsm.manager.manager import Manager
from dsm.manager.storage.resources import shortage
from dsm.protocol.wire.companies import NO_LEADER
from dsm.protocol.wire.membership import RankDied
from dsm.system import log
from dsm.system.processes.manager_process import (
    DRAINED_STATUS,
    GroupConfigReport,
    HostPlan,
    Ready,
    error_line,
    ready_line,
    wait_for_join_address,
)
from dsm.system.processes.parent_death import continue_on_parent_death
from dsm.system.secret import load_secret

#: Seconds after which a private manager exits if no worker has attached.
_PRIVATE_WAIT_S = 10.0


def _arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m dsm.manager",
        description="The manager of one dsm node.",
        # Without a width, argparse imports shutil and three compression libraries.
        formatter_class=lambda prog: argparse.HelpFormatter(prog, width=80),
    )
    parser.add_argument("--name", help="hexadecimal name of the local socket (default: random)")
    parser.add_argument(
        "--listen", metavar="HOST:PORT", help="accept other nodes at this address (port 0: any free port)"
    )
    parser.add_argument("--join", metavar="HOST:PORT", help="join the cluster of the node at this address")
    parser.add_argument("--join-later", action="store_true", help="read the value of --join from --guard-fd")
    parser.add_argument("--ranks", type=int, default=0, help="number of ranks of the job")
    parser.add_argument("--ready-fd", type=int, help="write one line of JSON to this descriptor when ready")
    parser.add_argument("--guard-fd", type=int, help="end the job when the launcher closes this pipe")
    parser.add_argument("--report-fd", type=int, help="with replicas, report each epoch to this pipe")
    parser.add_argument("--private", action="store_true", help="exit when the last worker has left")
    parser.add_argument("--owner", type=int, help="with --private: stay until this process attaches or exits")
    parser.add_argument("--rank-variable", default="", help="the launcher's variable for a process's rank")
    parser.add_argument("--drain-after", type=int, help="drain the node once this process has exited")
    parser.add_argument("--socket-fd", type=int, help="use this bound socket as the local socket")
    parser.add_argument(
        "--host-plan", type=lambda text: HostPlan(*json.loads(text)), help="exit when this job has ended"
    )
    return parser.parse_args(argv)


class Guard:
    """Ends the job when the launcher dies.  It detects this when the launcher's end of a pipe closes.

    The launcher writes the process groups of its workers to the pipe, as lines ``group NUMBER``.  The manager
    kills them before it exits.
    """

    def __init__(self, manager: Manager, fd: int) -> None:
        self._manager = manager
        self._fd = fd
        self._text = b""
        self._groups: set[int] = set()
        continue_on_parent_death()
        os.set_blocking(fd, False)
        manager.core.loop.watch(fd, self._read)

    def _read(self, _: int) -> None:
        try:
            data = os.read(self._fd, 4096)
        except BlockingIOError:
            return
        if not data:
            self._manager.core.loop.unwatch(self._fd)
            for group in self._groups:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(group, signal.SIGKILL)
            self._manager.stop()
            return
        *lines, rest = (self._text + data).split(b"\n")
        self._text = rest
        for line in lines:
            word, _space, number = line.partition(b" ")
            if word == b"group" and number.isdigit() and int(number) > 1:
                self._groups.add(int(number))
            elif word == b"died":
                rank, node = map(int, number.split())
                self._manager.core.coordinator.tell(-1, RankDied(rank, node))


def _report_group_configs(manager: Manager, fd: int) -> None:
    """Tell the launcher about the companies, now and in every later epoch."""

    def report() -> None:
        group_config = manager.core.members.group_config
        if group_config.replicas:
            line = GroupConfigReport(
                manager.core.members.epoch,
                sum(not each.filling for each in group_config.companies),
                [each.number for each in group_config.companies if each.leader != each.number],
                [each.number for each in group_config.companies if each.leader == NO_LEADER],
                group_config.draining,
            )
            with contextlib.suppress(OSError):  # the launcher is dead, or has long been stopped
                os.write(fd, json.dumps(line).encode() + b"\n")

    os.set_blocking(fd, False)
    manager.core.members.on_epoch.subscribe(lambda _: report())
    report()


def _end_with_workers(manager: Manager, owner: int | None) -> None:
    """Stop the manager once it has no workers and expects none.

    While the owner is running, more ranks or pool workers may attach and need arrays that earlier workers
    created.
    """

    def check() -> None:
        if not manager.core.sessions.workers and manager.job.owner is None:
            manager.stop()

    if owner is not None:
        manager.job.expect_owner(owner, check)
    manager.on_empty.subscribe(check)
    manager.core.loop.call_later(_PRIVATE_WAIT_S, check)


def _drain_after(manager: Manager, daemon: int) -> None:
    """Drain the node once an engine's daemon and all workers have exited."""

    def drain() -> None:
        if not manager.core.sessions.workers:
            manager.administration.drain(lambda outcome: log.logger.info("the engine has left: %r", outcome))

    def daemon_exited() -> None:
        manager.on_empty.subscribe(drain)
        manager.pages.when_saved(drain)

    if not manager.core.loop.watch_exit(daemon, daemon_exited):
        manager.core.loop.call_later(0, daemon_exited)


def _write_ready(fd: int | None, line: bytes) -> None:
    """Write the ready line, unless the process that is waiting for it has died."""
    if fd is not None:
        with contextlib.suppress(OSError):
            os.write(fd, line)
        os.close(fd)


def _allow_descriptors() -> None:
    """Raise the descriptor limit as far as the system allows, because each region needs three descriptors."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def main(argv: list[str]) -> int:
    """Run one manager and return its exit status."""
    options = _arguments(argv)
    if options.join_later:  # before all checks, so that only the first node reports an invalid setting
        options.join = wait_for_join_address(options.guard_fd)
        if not options.join:
            return 1
    settings = Settings(os.environ)
    try:
        log.configure(os.environ)
        _ = settings.huge_pages  # refuse an invalid value before joining a cluster
    except DSMError as error:
        return _refuse(options.ready_fd, error, 2)
    name = f"@dsm-{options.name or secrets.token_hex(8)}"
    listener = None
    if options.socket_fd is not None:
        listener = socket.socket(fileno=options.socket_fd)
        name = "@" + listener.getsockname()[1:].decode()
    _allow_descriptors()
    owner = options.host_plan.daemon if options.host_plan else options.owner
    if owner:
        with contextlib.suppress(OSError):  # the rank that started this process may be bound to one core
            os.sched_setaffinity(0, os.sched_getaffinity(owner))
    try:
        has_secret = options.listen or options.join or os.environ.get(Settings.secret.name)
        secret = load_secret(os.environ) if has_secret else None
        # Refuse these invalid values before joining too.
        _ = settings.memory_limit, settings.hints, settings.failure_timeout
        _ = settings.check_races
        if options.join and not options.listen:
            options.listen = "127.0.0.1:0"
        manager = Manager(Core(settings, name, secret, listener), options.ranks, options.listen, options.join)
    except (DSMError, OSError, MemoryError) as error:
        if not isinstance(error, DSMError):
            error = LimitError(shortage(error))
        return _refuse(options.ready_fd, error, 1)
    if options.guard_fd is not None:
        Guard(manager, options.guard_fd)
    if options.report_fd is not None:
        _report_group_configs(manager, options.report_fd)
        manager.job.leave_races_to_launcher()
    if options.private:
        _end_with_workers(manager, options.owner)
    if options.drain_after:
        _drain_after(manager, options.drain_after)
    if options.ranks and owner:
        manager.job.follow(owner, options.rank_variable, options.host_plan, manager.on_empty)
        if settings.profile:
            manager.profiler.collector.print_through(owner)
    _write_ready(
        options.ready_fd, ready_line(Ready(manager.core.members.node, name, manager.core.members.address))
    )
    # Exclude the objects that exist now from garbage collection, which would delay page faults.
    gc.freeze()
    gc.enable()
    try:
        manager.run()
    except Exception as error:
        _report_internal(manager, error)
        return 1
    return DRAINED_STATUS if manager.administration.drained else 0


def _refuse(ready_fd: int | None, error: Exception, status: int) -> int:
    """Report why this manager cannot start, and return its exit status."""
    _write_ready(ready_fd, error_line(error))
    if ready_fd is None:
        print(f"dsm: {error}", file=sys.stderr)
    return status


def _report_internal(manager: Manager, error: Exception) -> None:
    """Log the details for a bug report.  The error message contains the history of the page."""
    recent = "\n".join(f"  {line}" for line in manager.pages.engine.recent()) or "  none"
    text = (
        f"internal error, this node shuts down: {error or type(error).__name__}\n"
        f"most recent messages to this node, oldest first:\n{recent}\n"
        "This is a bug in dsm. Please report it with these lines and the output of `dsm report`."
    )
    log.logger.critical("%s", text, exc_info=error)
    if log.to_file():
        first = (str(error) or type(error).__name__).partition("\n")[0]
        line = f"dsm: internal error, this node shuts down: {first}. See the log for details."
        print(line, file=sys.stderr)


if __name__ == "__main__":
    # The log is unbuffered and the stores are closed.  Destroying the modules would only delay the launcher.
    os._exit(main(sys.argv[1:]))
