"""Runs one node in the foreground for ``dsm node``, so that several hosts can form a cluster.

The node's manager is a child process.  It always exits with this process, even if this process is killed.
"""

import os
import shlex
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from dsm.base.settings import settings
from dsm.base.text import plural
from dsm.base.units import show_bytes
from dsm.errors import DSMError, UsageError
from dsm.inspection import SilentManager, ask_status
from dsm.launch.managers import END_S, LaunchedManager
from dsm.launch.signals import Signals
from dsm.protocol.replication.planning import survives
from dsm.protocol.wire.monitoring.status import ClusterStatus
from dsm.system.etcd.server import provide_etcd
from dsm.system.loop import Loop
from dsm.system.processes.manager_process import DRAINED_STATUS, manager_command, manager_environment

_ANY = ("0.0.0.0", "::", "")
#: How many seconds a node can delay its shutdown to find out what data will be lost.
_STATUS_S = 0.5


# -- addresses -------------------------------------------------------------------------------------------


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _is_loopback(host: str) -> bool:
    return any(ip.startswith("127.") or ip == "::1" for ip in _resolve(host))


def _is_this_host(host: str) -> bool:
    """Return whether a name or address belongs to this host, by trying to bind a socket to it."""
    for ip in _resolve(host):
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind((ip, 0))
            except OSError:
                continue
            return True
    return False


def _resolve(host: str) -> list[str]:
    try:
        return [str(info[4][0]) for info in socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)]
    except OSError:
        return []  # the manager reports this error


def check_reachable(listen: str, join: str | None) -> None:
    """Check that nodes on other hosts can connect to this one.

    Raises
    ------
    UsageError
        The cluster is on another host, but this node listens on a loopback address.
    """
    if join is not None and _is_loopback(_host(listen)) and not _is_this_host(_host(join)):
        raise UsageError(
            f"cannot join {join} while listening on {listen}: the other nodes must connect to this one, and "
            f"{_host(listen)} can be reached only from this host. Use --listen with the name or address of "
            "this host"
        )


def instructions(manager: LaunchedManager, secret: Path | None, first: str | None) -> str:
    """Return instructions for using a node that has just started.

    Parameters
    ----------
    manager
        The node's manager, which must be ready.
    secret
        The path of the secret file, or None if the secret is in DSM_SECRET.
    first
        The address that this node has joined, or None if this is the first node.
    """
    host, _, port = manager.listen.rpartition(":")
    first = first or (f"{socket.gethostname()}:{port}" if host.strip("[]") in _ANY else manager.listen)
    option = f" --secret-file {shlex.quote(str(secret))}" if secret else ""
    lines = [
        f"node {manager.node} listens on {manager.listen}"
        + (f"; the secret is in {secret}" if secret else "")
    ]
    if settings.tls_switch is not None:
        option += " --tls" if settings.tls_switch else " --tls=off"
    lines.append(f"attach a program on this host:  DSM_NODE={manager.socket} python program.py")
    if _is_loopback(host.strip("[]")):
        lines.append(f"join from this host:            dsm node --listen localhost:0 --join {first}{option}")
        lines.append(
            "join from another host:         not possible, because this node listens on a loopback address; "
            "use --listen with the name or address of this host"
        )
    else:
        lines.append(f"join from another host:         dsm node --listen HOST:PORT --join {first}{option}")
    lines.append(f"end this node:                  Ctrl-C, or kill {os.getpid()}")
    return "\n".join(lines)


# -- the node --------------------------------------------------------------------------------------------


def describe_loss(cluster: ClusterStatus, number: int) -> str:
    """Describe the data that is lost when a node shuts down; return "" if there is none.

    Parameters
    ----------
    cluster
        A status that includes the node.
    number
        The node's number.
    """
    is_last = any(node.members == (number,) for node in cluster.nodes)
    if is_last or (number == 0 and not any(node.etcd for node in cluster.nodes)):
        sizes = {region.region: region.nbytes for node in cluster.nodes for region in node.regions}
        if not sizes:
            return ""
        arrays = f"{plural(len(sizes), 'array')} ({show_bytes(sum(sizes.values()))})"
        return f"the cluster shuts down with its {'last' if number else 'first'} node, losing {arrays}"
    regions = [
        region
        for node in cluster.nodes
        if node.node == number
        for region in node.regions
        if not (region.replicas and survives(node.group_config, set(node.members) - {number}))
    ]
    size = sum(max(0, region.exclusive) * region.page_size for region in regions)
    if not size:
        return ""
    return f"node {number} shuts down, losing {show_bytes(size)} of pages that no other node had"


class _Foreground:
    """Runs a manager for as long as this process is running."""

    def __init__(
        self, command: Sequence[str], environment: dict[str, str], secret: Path | None, first: str | None
    ) -> None:
        self._secret = secret
        self._first = first
        self._loop = Loop()
        #: The exit status; None until the node has failed or has been asked to shut down.
        self._status: int | None = None
        self._signals = Signals(
            self._loop, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP), lambda _number: self._end()
        )
        self._manager = LaunchedManager(self._loop, command, environment, self._ready, capture=False)
        self._loop.watch(self._manager.pidfd, lambda _: None)

    def _ready(self, manager: LaunchedManager) -> None:
        if manager.error:
            self._fail(f"the manager did not start: {manager.error}")
        else:
            print(instructions(manager, self._secret, self._first), flush=True)

    def _fail(self, message: str) -> None:
        print(f"dsm node: {message}", file=sys.stderr)
        self._status = 1
        self._end()

    def _end(self) -> None:
        """Ask the manager to shut down; if this is called a second time, kill it."""
        if self._status is None:
            self._status = 0
            if self._manager.socket:
                self._print_loss()
        elif self._manager.socket:
            self._manager.signal_group(signal.SIGKILL)
        self._manager.signal_group(signal.SIGTERM)
        self._loop.call_later(END_S, lambda: self._manager.signal_group(signal.SIGKILL))

    def _print_loss(self) -> None:
        try:
            cluster = ask_status(self._manager.socket, _STATUS_S, is_local=True)
        except OSError, DSMError:
            return
        if isinstance(cluster, SilentManager):
            text = "any pages that only this node had are lost"
        else:
            text = describe_loss(cluster, self._manager.node)
        if text:
            print(f"dsm node: {text}", file=sys.stderr)

    def run(self) -> int:
        """Wait until the manager exits, on its own or because of a signal; return the exit status."""
        manager = self._manager
        with self._signals:
            self._loop.run_until(manager.has_ended)
        if manager.status == DRAINED_STATUS:
            print(f"dsm node: node {manager.node} was drained and has left the cluster", file=sys.stderr)
            self._status = 0
        if self._status is None:
            print(f"dsm node: the manager ended with {manager.describe_end()}", file=sys.stderr)
            self._status = manager.status or 1
        self._loop.unwatch(manager.pidfd)
        manager.close()
        manager.reap()
        self._loop.close()
        return self._status


def run(listen: str, join: str | None, name: str | None, secret: Path | None) -> int:
    """Run a node until it ends; return the exit status.  Without a `secret` file, it uses DSM_SECRET.

    Raises
    ------
    DSMError
        The private etcd server did not start.
    """
    environment = manager_environment(None if secret else os.environ["DSM_SECRET"])
    if secret:
        environment["DSM_SECRET_FILE"] = str(secret)
    command = [*manager_command(), "--listen", listen]
    if join:
        command += ["--join", join]
    if name:
        command += ["--name", name]
    etcd = None if join else provide_etcd(environment)
    try:
        return _Foreground(command, environment, secret, join).run()
    finally:
        if etcd is not None:
            etcd.close()
