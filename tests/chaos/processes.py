"""The managers and workers of one job, and what they leave behind.

Managers run on the hosts of a `Network` or on loopback.  The output of all processes goes to files, and all
of them end when this process does.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from chaos.plan import PAGE_TIMEOUT_S, JobPlan
from chaos.worker import Options
from dsm.system.processes import proc
from dsm.system.processes.children import signal_name
from dsm.system.processes.manager_process import manager_environment, wait_ready
from dsm.testing.network import Network
from helpers.processes import all_processes_marked

#: Environment variable that marks all processes of a job, also those that its processes start.
MARK = "DSM_TEST_CHAOS_MARK"


def marked(mark: str) -> list[int]:
    """Return the running processes with a given mark."""
    return all_processes_marked(MARK, mark)


def command_line(pid: int) -> str:
    """Return the command line of a process."""
    return " ".join(proc.command_line(pid)) or "(ended)"


def shared_files() -> set[str]:
    """Return the names of dsm's files in /dev/shm."""
    return {name for name in os.listdir("/dev/shm") if "dsm" in name}


def listening(ports: set[int]) -> list[int]:
    """Return those of the TCP ports on which a process listens."""
    found = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for line in Path(table).read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A":
                found.add(int(fields[1].rpartition(":")[2], 16))
    return sorted(found & ports)


def sockets(names: set[str]) -> list[str]:
    """Return those of the managers' local sockets that exist."""
    return sorted(names & proc.manager_sockets().keys())


#: With this, the processes of a job can import this package, which is not installed.
_IMPORTS = {
    "PYTHONPATH": os.pathsep.join(
        [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    )
}


class Child:
    """A process of the job."""

    def __init__(self, name: str, popen: subprocess.Popen[bytes], errors: Path) -> None:
        self.name = name
        self.pid = popen.pid
        self.popen = popen
        self._errors = errors
        #: When it was found to have ended.
        self.ended_ns = 0

    @property
    def status(self) -> int | None:
        """Its exit status, negative for a signal; None while it runs."""
        status = self.popen.poll()
        if status is not None and not self.ended_ns:
            self.ended_ns = time.monotonic_ns()
        return status

    def signal(self, number: int) -> bool:
        """Send a signal; return False if the process has ended."""
        if self.status is not None:
            return False
        self.popen.send_signal(number)
        return True

    @property
    def said(self) -> str:
        """Its output so far."""
        return self._errors.read_text(errors="replace")

    def describe_end(self) -> str:
        """Describe how it ended."""
        status = self.status
        if status is None:
            return "still runs"
        return signal_name(-status) if status < 0 else f"status {status}"


class Processes:
    """All processes of a job."""

    def __init__(self, plan: JobPlan, folder: Path, mark: str, network: Network | None) -> None:
        self._plan = plan
        self._folder = folder
        self._network = network
        self._guards: list[int] = []
        self.managers: list[Child] = []
        self.workers: list[Child] = []
        #: TCP ports and local sockets of the managers.
        self.ports: set[int] = set()
        self.sockets: list[str] = []
        temporary = folder / "tmp"
        temporary.mkdir()
        self._environment = {
            MARK: mark,
            "DSM_PAGE_TIMEOUT": str(PAGE_TIMEOUT_S),
            "TMPDIR": str(temporary),
            "OMP_NUM_THREADS": "1",
        }

    def journal(self, rank: int) -> Path:
        """Return the path of a worker's journal."""
        return self._folder / f"journal-{rank}"

    def start(self) -> None:
        """Start all processes, and return when the managers are ready."""
        secret = os.urandom(16).hex()
        first = ""
        for node in range(self._plan.nodes):
            host = "127.0.0.1" if self._network is None else self._network.address(node)
            options = ["--listen", f"{host}:0", "--ranks", str(self._plan.nodes * self._plan.workers)]
            listen = self._start_manager(node, [*options, *(["--join", first] if node else [])], secret)
            first = first or listen
        for rank in range(self._plan.nodes * self._plan.workers):
            self._start_worker(rank)

    def _start_manager(self, node: int, options: list[str], secret: str) -> str:
        ready, theirs = os.pipe()
        guard, ours = os.pipe()
        self._guards.append(ours)
        command = [sys.executable, "-P", "-m", "chaos.manager", *options]
        command += ["--ready-fd", str(theirs), "--guard-fd", str(guard)]
        try:
            self.managers.append(
                self._start(
                    f"manager of node {node}", node, command, manager_environment(secret), (theirs, guard)
                )
            )
        finally:
            os.close(theirs)
            os.close(guard)
        try:
            _, socket, listen = wait_ready(ready, self.managers[-1].pid)
        finally:
            os.close(ready)
        self.sockets.append(socket)
        self.ports.add(int(listen.rpartition(":")[2]))
        return listen

    def _start_worker(self, rank: int) -> None:
        plan = self._plan
        node = plan.node_of(rank)
        place = {
            "DSM_NODE": self.sockets[node], "DSM_RANK": str(rank), "DSM_SIZE": str(plan.nodes * plan.workers),
        }  # fmt: skip
        options = Options(seed=plan.seed, home=plan.home, page_size=plan.page_size)
        words = [str(self.journal(rank)), json.dumps(options), str(os.getpid())]
        command = [sys.executable, "-P", "-m", "chaos.worker", *words]
        self.workers.append(self._start(f"worker {rank}", node, command, manager_environment() | place))

    def _start(
        self, name: str, node: int, command: list[str], environment: dict[str, str], fds: Sequence[int] = ()
    ) -> Child:
        errors = self._folder / f"{name.replace(' ', '-')}.err"
        host = self._network.command(node) if self._network else []
        with errors.open("wb") as file:
            popen = subprocess.Popen(
                [*host, *command],
                pass_fds=fds,
                env=environment | self._environment | _IMPORTS,
                stdin=subprocess.PIPE if name.startswith("worker") else subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                process_group=0,
            )
        return Child(name, popen, errors)

    def tell(self, rank: int, command: str) -> None:
        """Write a line to a worker's standard input."""
        stream = self.workers[rank].popen.stdin
        with contextlib.suppress(OSError, ValueError):
            stream.write(f"{command}\n".encode())
            stream.flush()

    @property
    def all(self) -> list[Child]:
        """Every process."""
        return [*self.managers, *self.workers]

    def ask_managers_to_end(self) -> None:
        """End the managers in the order of `dsm run`: node 0, which has the metadata, comes last."""
        for number, manager in reversed(list(enumerate(self.managers))):
            if manager.signal(signal.SIGTERM) and number:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    manager.popen.wait(2.0)

    def stacks(self) -> str:
        """Return the stacks of all processes, from their fault handlers and the kernel."""
        for child in self.all:
            child.signal(signal.SIGCONT)
            child.signal(signal.SIGUSR1)
        time.sleep(0.5)
        told = []
        for child in self.all:
            told.append(f"--- {child.name} (process {child.pid}): {child.describe_end()}")
            with contextlib.suppress(OSError):
                told.append("in the kernel: " + Path(f"/proc/{child.pid}/wchan").read_text())
            told.append(child.said[-6000:])
        return "\n".join(told)

    def end(self) -> None:
        """Kill the processes that still run, and reap all."""
        for child in self.all:
            child.signal(signal.SIGKILL)
        for child in self.all:
            child.popen.wait()
            if child.popen.stdin is not None:
                with contextlib.suppress(OSError):
                    child.popen.stdin.close()
        for guard in self._guards:
            os.close(guard)
        self._guards.clear()
