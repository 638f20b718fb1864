"""Passes an invitation through the launcher, for hosts that share no directory.

Slurm copies a file to all hosts.  Hydra (PMI-1) and Open MPI (PMIx) have name services, but they treat every
client as an MPI process, which must finalize exactly once.  The connection therefore stays open until the
program ends, so that a later ``MPI_Init`` can share it.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import os
import re
import select
import socket
import subprocess
from collections.abc import Callable
from typing import Protocol

from dsm import proc
from dsm.errors import UsageError
from dsm.invitation import Invitation
from dsm.manager_process import peer_of
from dsm.worker import invitationfile, launchers

#: Seconds within which the launcher must answer.
_ANSWER_S = 5.0
#: Hydra limits a value to 256 characters, and each byte takes two.
_PART_BYTES = 120
_PMIX_STRING = 3


class Courier(Protocol):
    """A launcher's channel for one invitation.  Its constructor and methods may raise `OSError`."""

    def send(self, invitation: Invitation) -> None:
        """Offer the invitation to all hosts."""

    def receive(self) -> Invitation | None:
        """Return the invitation; None if it has not been sent yet."""


@functools.cache
def courier_of(job: launchers.LaunchedJob) -> Courier:
    """Connect to the job's launcher."""
    if job.command == "srun":
        return _SlurmCourier(job)
    return _HydraCourier(job) if job.command == "mpiexec" else _PmixCourier(job)


def _at_exit(finalize: Callable[[], object]) -> None:
    pid = os.getpid()
    atexit.register(lambda: os.getpid() == pid and finalize())


class _SlurmCourier:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        self._path = invitationfile.local_copy(launchers.cluster_wide_name(job))

    def send(self, invitation: Invitation) -> None:
        step = "--jobid={SLURM_JOB_ID}.{SLURM_STEP_ID}".format_map(os.environ)
        # With SBCAST_FORCE, sbcast would write into a file that another user has created.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("SBCAST_")}
        with open(os.memfd_create("dsm-invitation"), "wb", buffering=0) as file:
            os.fchmod(file.fileno(), 0o600)  # the copies get this mode
            file.write(invitation.encode().encode())
            try:
                subprocess.run(
                    ["sbcast", step, "/dev/stdin", self._path],
                    stdin=file, env=environment, capture_output=True, timeout=_ANSWER_S, check=True,
                )  # fmt: skip
            except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
                raise OSError(os.fsdecode(error.stderr or str(error)).strip()) from None

    def receive(self) -> Invitation | None:
        try:
            return invitationfile.read(self._path)
        except UsageError as error:  # the copy may still be incomplete
            raise OSError(str(error)) from None


class _HydraCourier:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        self._name = invitationfile.name_for(launchers.cluster_wide_name(job))
        self._fd = int(os.environ.get("PMI_FD", -1))
        with socket.fromfd(self._fd, socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.setblocking(True)  # a default timeout would also change MPI's descriptor
            if peer_of(connection)[0] != job.daemon:
                raise OSError("PMI_FD is not connected to the launcher")
        _at_exit(self._finalize)

    def send(self, invitation: Invitation) -> None:
        text = invitation.encode().encode() + b"\n"
        for start in range(0, len(text), _PART_BYTES):
            self._ask(f"publish_name service={self._name}-{start} port={text[start:][:_PART_BYTES].hex()}")

    def receive(self) -> Invitation | None:
        text = b""
        while not text.endswith(b"\n"):
            answer = self._ask(f"lookup_name service={self._name}-{len(text)}")
            if not (found := re.search(r" port=((?:[0-9a-f]{2})+)", answer)):
                return None
            text += bytes.fromhex(found[1])
        return Invitation.decode(text)

    def _ask(self, command: str) -> str:
        os.write(self._fd, f"cmd={command}\n".encode())
        answer, poll = b"", select.poll()
        poll.register(self._fd, select.POLLIN)
        while not answer.endswith(b"\n"):
            if not poll.poll(_ANSWER_S * 1000) or not (part := os.read(self._fd, 4096)):
                raise OSError("its PMI server did not answer")
            answer += part
        return answer.decode()

    def _finalize(self) -> None:
        """Keep Hydra from killing the other ranks, unless MPI_Finalize is responsible for that."""
        uses_mpi = ctypes.c_int()
        with contextlib.suppress(OSError, AttributeError):
            _library("self", r"libmpi(ch|_abi)?").MPI_Initialized(ctypes.byref(uses_mpi))
        if not uses_mpi:
            with contextlib.suppress(OSError):
                self._ask("finalize")


class _PmixValue(ctypes.Structure):
    _fields_ = (("type", ctypes.c_uint16), ("string", ctypes.c_char_p), ("rest_of_union", ctypes.c_char * 16))


class _PmixInfo(ctypes.Structure):
    _fields_ = (("key", ctypes.c_char * 512), ("flags", ctypes.c_uint32), ("value", _PmixValue))


class _PmixData(ctypes.Structure):
    _fields_ = (("publisher", ctypes.c_char * 260), ("key", ctypes.c_char * 512), ("value", _PmixValue))


class _PmixCourier:
    def __init__(self, job: launchers.LaunchedJob) -> None:
        assert job.daemon is not None
        self._name = invitationfile.name_for(launchers.cluster_wide_name(job)).encode()
        self._pmix = _library(job.daemon, "libpmix")
        os.close(os.open(launchers.pmix_marker(), os.O_CREAT, 0o600))
        if status := self._pmix.PMIx_Init(None, None, ctypes.c_size_t(0)):
            raise OSError(f"PMIx_Init failed with status {status}")
        _at_exit(lambda: self._pmix.PMIx_Finalize(None, ctypes.c_size_t(0)))

    def send(self, invitation: Invitation) -> None:
        info = _PmixInfo(self._name, 0, _PmixValue(_PMIX_STRING, invitation.encode().encode()))
        if status := self._pmix.PMIx_Publish(ctypes.byref(info), ctypes.c_size_t(1)):
            raise OSError(f"PMIx_Publish failed with status {status}")

    def receive(self) -> Invitation | None:
        data = _PmixData(key=self._name)
        self._pmix.PMIx_Lookup(ctypes.byref(data), ctypes.c_size_t(1), None, ctypes.c_size_t(0))
        return Invitation.decode(data.value.string) if data.value.type == _PMIX_STRING else None


def _library(pid: int | str, name: str) -> ctypes.CDLL:
    """Load the library that a process uses.  `name` is a regular expression."""
    for _, _, path in proc.mappings(pid):
        if re.search(rf"/{name}\.so", path):
            return ctypes.CDLL(path)
    raise OSError(f"process {pid} has not loaded {name}")
