"""Runs a private etcd for the nodes on this host.

etcd listens on a Unix socket in a directory that only this user can enter.  The launcher and every manager
hold a shared lock on that directory.  A keeper process, which runs this module, waits for the exclusive lock,
then kills etcd and deletes the directory.  So etcd lives as long as its last user, however that user ends.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time
from functools import partial

from dsm.base.settings import Settings
from dsm.errors import NodeLostError, UsageError
from dsm.system.processes.interpreter import module_command
from dsm.system.processes.manager_process import manager_environment
from dsm.system.processes.parent_death import kill_on_parent_death
from dsm.system.processes.progress import STALL_S

#: etcd wants the name of a Unix socket to look like ``host:port``.
_SOCKET = "client:0"
_OPTIONS = (
    "--data-dir=data",
    f"--listen-client-urls=unix://{_SOCKET}",
    f"--advertise-client-urls=unix://{_SOCKET}",
    "--listen-peer-urls=unix://peer:0",
    "--initial-advertise-peer-urls=unix://peer:0",
    "--initial-cluster=default=unix://peer:0",
    "--heartbeat-interval=20",
    "--election-timeout=100",
    "--auto-compaction-retention=5m",
)
#: With a longer temporary directory, the socket's path would exceed the kernel's limit.
_MAX_DIRECTORY_BYTES = 75
#: Begins the line in which the keeper reports etcd's process id and directory.
_READY = "etcd is ready: "
_POLL_S = 0.02
_END_S = 5.0


class PrivateEtcd:
    """A running etcd.

    Attributes
    ----------
    url : str
        The value for DSM_METADATA.
    pid, keeper_pid : int
        The process ids of etcd and of its parent.

    Raises
    ------
    UsageError
        etcd is not installed.
    NodeLostError
        etcd did not start.
    """

    def __init__(self) -> None:
        program = shutil.which("etcd")
        if program is None:
            raise UsageError(
                "cannot start a private etcd: there is no `etcd` on the PATH. Install it, for example with "
                "`apt-get install etcd-server`, or name a running one with --metadata etcd://HOST:2379"
            )
        self._lock = -1
        self._keeper = subprocess.Popen(
            module_command("dsm.system.etcd.server", os.path.abspath(program)),
            env=manager_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        assert self._keeper.stdin is not None and self._keeper.stdout is not None
        try:
            with self._keeper.stdin, self._keeper.stdout as output:
                line = ""
                for data in output:  # Python may print warnings while it starts
                    line = os.fsdecode(data).rstrip("\n")
                    if line.startswith(_READY):
                        break
                else:
                    raise NodeLostError(
                        f"cannot start a private etcd: {line}. Check that {program} is etcd 3.4 or later and "
                        "that TMPDIR has 200 MB of free space"
                    )
                pid, _, directory = line.removeprefix(_READY).partition(" ")
                self._lock = os.open(directory, os.O_RDONLY)
                fcntl.flock(self._lock, fcntl.LOCK_SH)
        except BaseException:
            self.close()
            raise
        self.pid, self.keeper_pid = int(pid), self._keeper.pid
        self.url = _url(directory)

    def close(self) -> None:
        """Wait until etcd and its files are gone, unless other nodes still use it."""
        lock, self._lock = self._lock, -1
        with contextlib.suppress(BlockingIOError, subprocess.TimeoutExpired):
            if lock >= 0:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                finally:
                    fcntl.flock(lock, fcntl.LOCK_UN)
                    os.close(lock)
            self._keeper.wait(_END_S)


def provide_etcd(environment: dict[str, str]) -> PrivateEtcd | None:
    """Start a private etcd if the managers' environment asks for one, and put its URL there."""
    if Settings(environment).metadata != "etcd":
        return None
    etcd = PrivateEtcd()
    environment["DSM_METADATA"] = etcd.url
    return etcd


def _url(directory: str) -> str:
    return f"etcd://{directory}/{_SOCKET}"


def _keep(program: str) -> None:
    """Run etcd until standard input has closed and no process locks its directory."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    import tempfile  # only the keeper needs these, and every launcher imports this module
    from pathlib import Path

    parent = None if len(os.fsencode(tempfile.gettempdir())) <= _MAX_DIRECTORY_BYTES else "/tmp"
    with tempfile.TemporaryDirectory(prefix="dsm-etcd-", dir=parent) as directory:
        with Path(directory, "log").open("wb") as log:
            etcd = subprocess.Popen(
                [program, *_OPTIONS],
                cwd=directory,
                env={
                    name: value
                    for name, value in os.environ.items()
                    if name == "ETCD_UNSUPPORTED_ARCH"
                    or not (name.startswith("ETCD_") or name.lower().endswith("_proxy"))
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=partial(kill_on_parent_death, os.getpid()),
            )
        try:
            _wait_ready(etcd, directory)
            os.write(1, os.fsencode(f"{_READY}{etcd.pid} {directory}\n"))
            sys.stdin.read()
            fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX)
        finally:
            etcd.kill()
            etcd.wait()


def _wait_ready(etcd: subprocess.Popen[bytes], directory: str) -> None:
    from dsm.system.etcd.client import EtcdClient  # only the keeper needs an HTTP client

    deadline = time.monotonic() + STALL_S  # even an etcd that never gets ready seems to make progress
    with contextlib.closing(EtcdClient(_url(directory))) as client:
        while etcd.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(NodeLostError):
                client.check()
                return
            time.sleep(_POLL_S)
    with open(os.path.join(directory, "log"), errors="replace") as log:
        last = log.read().strip().rpartition("\n")[2]
    raise OSError(f"it did not become ready, and its last output was {last!r}")


if __name__ == "__main__":
    try:
        _keep(sys.argv[1])
    except OSError as error:
        sys.exit(str(error))
