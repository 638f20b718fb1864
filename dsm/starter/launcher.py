"""Has `dsm run` start the nodes and the other ranks.  `dsm.launch.starter` is the other end of the socket."""

import contextlib
import json
import os
import re
import socket
import subprocess
import threading
from typing import Any

from threadpoolctl import ThreadpoolController

from dsm._native import lib
from dsm.errors import NodeLostError, UsageError
from dsm.starter import slurm
from dsm.system.capacity import processor_count
from dsm.system.processes import cpu_binding
from dsm.system.processes.interpreter import module_command
from dsm.system.processes.manager_process import free_addresses, manager_environment
from dsm.system.race_report import RACE_STATUS
from dsm.worker.discovery import find_node
from dsm.worker.runtime.process_tree import Place

#: The options that only `dsm run` knows, apart from the number of workers and nodes, and the hosts.
FLAGS = ("hostfile", "export", "timeout", "secret_file")

_USAGE_STATUS = 2


def text_of(value: Any) -> str:
    """Return an option's value as a command line has it."""
    return os.fsdecode(value) if isinstance(value, os.PathLike | bytes) else str(value)


def set_variables(variables: dict[str, str], undo: contextlib.ExitStack) -> None:
    """Change the environment until the job ends."""
    for name, value in variables.items():
        if name in os.environ:
            undo.callback(os.environ.__setitem__, name, os.environ[name])
        else:
            undo.callback(os.environ.pop, name, None)
        os.environ[name] = value


def child_environment() -> dict[str, str]:
    """Return this process's environment, in which a new interpreter finds this copy of dsm."""
    path = manager_environment().get("PYTHONPATH")
    return {**os.environ, **free_addresses(), **({"PYTHONPATH": path} if path else {})}


def start(placement: dict[str, Any], undo: contextlib.ExitStack) -> None:
    """Start a job, and make `dsm.attach` join it as rank 0.  `undo` ends it."""
    environment = child_environment()
    if not placement.keys() & {"nodes", "hosts", "hostfile"}:
        hosts = slurm.hosts(placement.get("workers"))
        if len(hosts) > 1:
            placement = placement | {"hosts": hosts}
            environment.setdefault("DSM_SSH", "srun")
        else:
            placement = {"workers": sum(hosts.values()) or processor_count()} | placement
    elif "nodes" in placement:
        placement = {"workers": max(processor_count(), placement["nodes"])} | placement
    launcher = _Launcher(_flags(placement), environment)
    undo.callback(launcher.end)
    address, size, variables, processors = launcher.await_start()
    if processors:  # several nodes share this machine
        undo.callback(cpu_binding.bind, os.getpid(), list(os.sched_getaffinity(0)))
        cpu_binding.bind(os.getpid(), processors)
        pools = ThreadpoolController()  # two BLAS threads on one processor take eight times as long
        counts = {it["prefix"]: min(it["num_threads"], len(processors)) for it in pools.info()}
        undo.enter_context(pools.limit(limits=counts))
    set_variables(variables, undo)
    find_node.locate = lambda: Place(address, rank=0, size=size)
    undo.callback(setattr, find_node, "locate", None)


def _flags(placement: dict[str, Any]) -> list[str]:
    flags = []
    for name, value in placement.items():
        if isinstance(value, dict):
            value = [f"{key}{'=' if name == 'export' else ':'}{each}" for key, each in value.items()]
        texts = list(map(text_of, value)) if isinstance(value, list | tuple) else [text_of(value)]
        flags += [
            f"--{name.replace('_', '-')}={it}" for it in (texts if name == "export" else [",".join(texts)])
        ]
    return flags


class _Launcher:
    """A process of `dsm run`.  It ends the job when this process closes the socket or dies."""

    def __init__(self, flags: list[str], environment: dict[str, str]) -> None:
        self._socket, other = socket.socketpair()
        os.register_at_fork(after_in_child=self._socket.close)
        own = [f"--starter-fd={other.fileno()}", "--on-failure=continue", "--prefix=never"]
        with other:
            self._process = subprocess.Popen(
                module_command("dsm", "run", *flags, *own, "-m", "dsm.starter"),
                env=environment, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, pass_fds=[other.fileno()],
                start_new_session=True,  # Ctrl-C must end only the current call
            )  # fmt: skip
        #: The launcher's messages before the job has started, which explain a failure.
        self._early = b""
        self._has_started = False
        self._lock = threading.Lock()
        self._relay = threading.Thread(target=self._relay_errors, name="dsm-launcher", daemon=True)
        self._relay.start()

    def _relay_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as stream:
            while data := os.read(stream.fileno(), 1 << 16):
                self._show(data)

    def _show(self, data: bytes) -> None:
        with self._lock, contextlib.suppress(OSError):
            self._early += data
            while self._has_started and self._early:
                data, self._early = self._early, b""
                self._early = data[os.write(2, data) :]

    def await_start(self) -> Any:
        """Return the socket of rank 0's node, the number of ranks, and rank 0's variables and processors."""
        with self._socket.makefile("rb") as file:
            line = file.readline()
        if line:
            self._has_started = True
            self._show(b"")
            return json.loads(line)
        status = self._process.wait()
        self._relay.join()
        text = self._early.decode(errors="replace").strip()
        if status == _USAGE_STATUS:
            reason = text.rpartition("error: ")[2]
            for flag, option in ("--nodes", "nodes"), ("--hosts", "hosts"), ("-n", "workers"):
                reason = re.sub(rf"(?<![\w-]){flag}\b", option, reason)
            raise UsageError(f"cannot start the job: {reason}")
        raise NodeLostError(f"cannot start the job: {text.replace('dsm run: ', '') or f'status {status}'}")

    def end(self) -> None:
        """Wait until all processes of the job have ended."""
        with self._socket, contextlib.suppress(OSError):
            self._socket.send(b"\n", socket.MSG_NOSIGNAL)
        if self._process.wait() == RACE_STATUS:
            lib.dsm_fail_at_exit(RACE_STATUS)
        self._relay.join()
