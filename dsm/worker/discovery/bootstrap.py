"""Passes a join token through the launcher, for hosts that share no directory.

Slurm copies a file to all hosts.  Hydra (PMI-1) and Open MPI (PMIx) have name services, but they treat every
client as an MPI process, which must finalize exactly once.  ``docs/internals/launchers.md`` explains the
consequences.
"""

import atexit
import contextlib
import ctypes
import functools
import os
import re
import select
import socket
import subprocess
import sys
from typing import Any, Protocol

from dsm.errors import UsageError
from dsm.system.join_token import JoinToken
from dsm.system.processes import proc
from dsm.system.processes.manager_process import peer_of
from dsm.worker.discovery import launchers, pmix, token_file

#: Seconds within which the launcher must answer.
_ANSWER_S = 8.0
#: Seconds for which deleting Slurm's copies may delay an error.
_RECALL_S = 4.0
#: Hydra limits a value to 256 characters, and each byte takes two.
_PART_BYTES = 120


class BootstrapChannel(Protocol):
    """A launcher's channel for one join token.  Its constructor and methods may raise `OSError`."""

    def send(self, join_token: JoinToken, cleanup: contextlib.ExitStack) -> None:
        """Offer the join token to all hosts.  The caller closes `cleanup` if they do not all join."""

    def receive(self) -> JoinToken | None:
        """Return the join token; None if it has not been sent yet."""


@functools.cache
def bootstrap_channel_of(job: launchers.LaunchedJob) -> BootstrapChannel:
    """Connect to the job's launcher."""
    if job.command == "srun":
        return _SlurmChannel(job)
    return _HydraChannel(job) if job.command == "mpiexec" else _PmixChannel(job)


def _run(command: list[str], timeout_s: float = _ANSWER_S, **options: Any) -> bytes:
    try:
        done = subprocess.run(command, capture_output=True, timeout=timeout_s, check=True, **options)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise OSError(os.fsdecode(error.stderr or str(error)).strip()) from None
    return bytes(done.stdout)


def _run_on_all_hosts(command: list[str], timeout_s: float, stdin: bytes = b"") -> None:
    """Run a command once on each host of this Slurm step."""
    # srun would take this step's variables as options.
    environment = {k: v for k, v in os.environ.items() if not re.match("SRUN_|SLURM_(?!CONF)", k)}
    srun = (
        "srun --jobid={SLURM_JOB_ID} --nodelist={SLURM_STEP_NODELIST} --nodes={SLURM_STEP_NUM_NODES} "
        "--ntasks={SLURM_STEP_NUM_NODES} --overlap --mpi=none"
    )
    _run([*srun.format_map(os.environ).split(), *command], timeout_s, input=stdin, env=environment)


class _SlurmChannel:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        self._path = token_file.local_copy(launchers.cluster_wide_name(job))
        assert job.daemon is not None
        #: True in a heterogeneous step, of which sbcast reaches only the first component.
        self._has_components = "+" in "".join(proc.command_line(job.daemon))

    def send(self, join_token: JoinToken, cleanup: contextlib.ExitStack) -> None:
        cleanup.callback(self._recall)
        if self._has_components:
            write = 'umask 077; exec dd status=none conv=excl of="$0"'
            _run_on_all_hosts(["sh", "-c", write, self._path], _ANSWER_S, join_token.encode().encode())
            return
        step = "--jobid={SLURM_JOB_ID}.{SLURM_STEP_ID}".format_map(os.environ)
        # With SBCAST_FORCE, sbcast would write into a file that another user has created.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("SBCAST_")}
        with open(os.memfd_create("dsm-join-token"), "wb", buffering=0) as file:
            os.fchmod(file.fileno(), 0o600)  # the copies get this mode
            file.write(join_token.encode().encode())
            _run(["sbcast", step, "/dev/stdin", self._path], stdin=file, env=environment)

    def _recall(self) -> None:
        """Delete the copies in another job step, because some hosts may have no node."""
        with contextlib.suppress(OSError, KeyError):
            _run_on_all_hosts(["rm", "-f", self._path], _RECALL_S)

    def receive(self) -> JoinToken | None:
        try:
            return token_file.read(self._path)
        except UsageError as error:  # the copy may still be incomplete
            raise OSError(str(error)) from None


class _HydraChannel:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        self._name = token_file.name_for(launchers.cluster_wide_name(job))
        self._fd = int(os.environ.get("PMI_FD", -1))
        with socket.fromfd(self._fd, socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.setblocking(True)  # a default timeout would also change MPI's descriptor
            if peer_of(connection)[0] != job.daemon:
                raise OSError("PMI_FD is not connected to the launcher")
        atexit.register(self._finalize, os.getpid())

    def send(self, join_token: JoinToken, cleanup: contextlib.ExitStack) -> None:
        text = join_token.encode().encode() + b"\n"
        for start in range(0, len(text), _PART_BYTES):
            self._ask(f"publish_name service={self._name}-{start} port={text[start:][:_PART_BYTES].hex()}")

    def receive(self) -> JoinToken | None:
        text = b""
        while not text.endswith(b"\n"):
            answer = self._ask(f"lookup_name service={self._name}-{len(text)}")
            if not (found := re.search(r" port=((?:[0-9a-f]{2})+)", answer)):
                return None
            text += bytes.fromhex(found[1])
        return JoinToken.decode(text)

    def _ask(self, command: str) -> str:
        os.write(self._fd, f"cmd={command}\n".encode())
        answer, poll = b"", select.poll()
        poll.register(self._fd, select.POLLIN)
        while not answer.endswith(b"\n"):
            if not poll.poll(_ANSWER_S * 1000) or not (part := os.read(self._fd, 4096)):
                raise OSError("its PMI server did not answer")
            answer += part
        return answer.decode()

    def _finalize(self, pid: int) -> None:
        """Keep Hydra from killing the other ranks, unless MPI_Finalize is responsible for that."""
        uses_mpi = ctypes.c_int()
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(_library("self", r"libmpi(ch|_abi)?")).MPI_Initialized(ctypes.byref(uses_mpi))
        if not uses_mpi and pid == os.getpid():
            with contextlib.suppress(OSError):
                self._ask("finalize")


class _PmixChannel:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        assert job.daemon is not None
        self._name = token_file.name_for(launchers.cluster_wide_name(job))
        self._path = _library(job.daemon, "libpmix")
        self._unconnected = launchers.running_ranks(job) - {str(job.rank)}

    def send(self, join_token: JoinToken, cleanup: contextlib.ExitStack) -> None:
        self._exchange(join_token.encode().encode())

    def receive(self) -> JoinToken | None:
        text = self._exchange(b"")
        return JoinToken.decode(text) if text else None

    def _exchange(self, value: bytes) -> bytes:
        library = None
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(_library("self", "libpmix"))
        if library and library.PMIx_Initialized():  # by MPI_Init
            return pmix.exchange(library, self._name, value)
        if _MpiImportGuard not in sys.meta_path:
            sys.meta_path.insert(0, _MpiImportGuard)
        ranks, self._unconnected = self._unconnected, set()
        return _run([sys.executable, "-IS", pmix.__file__, self._path, self._name, *ranks], input=value)


class _MpiImportGuard:
    """An import hook that raises an error where mpi4py would call MPI_Init, which would probably hang."""

    @staticmethod
    def find_spec(name: str, path: object, target: object = None) -> None:
        if name == "mpi4py.MPI":
            raise UsageError(
                "cannot initialize MPI: dsm has used PMIx to find the other hosts, so MPI_Init could hang. "
                "Import mpi4py.MPI before attaching, or set DSM_RENDEZVOUS to a directory that all hosts "
                "share. If a host was late, raise DSM_JOIN_TIMEOUT"
            )


def _library(pid: int | str, name: str) -> str:
    """Return the path of a library that a process uses.  `name` is a regular expression."""
    for _, _, path in proc.mappings(pid):
        if re.search(rf"/{name}\.so", path):
            return path
    raise OSError(f"process {pid} has not loaded {name}")
