"""Simulated hosts for the nodes of a cluster: network namespaces that are connected to one bridge.

To cut the link between two hosts, this module isolates their ports on the bridge.  Isolated ports exchange no
packets with each other, but still reach all others.  As with a broken cable, neither end gets an error.

The name of a namespace contains the id of the process that created it.  If that process is killed, a later
run can identify and remove the leftover namespaces.
"""

import functools
import os
import re
import shutil
import subprocess
import uuid
from typing import Self

from dsm.errors import LimitError

#: The directory in which iproute2 keeps named network namespaces.
_NAMESPACES = "/run/netns"


@functools.cache
def why_not() -> str:
    """Return why this process cannot create network namespaces; empty if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if shutil.which("ip") is None:
        return "network namespaces need `ip` (package iproute2)"
    trial = "unshare --net --mount ip link set lo up"
    if subprocess.run(trial, shell=True, capture_output=True).returncode:
        return "network namespaces are not allowed here; a container needs CAP_SYS_ADMIN and CAP_NET_ADMIN"
    return ""


def ip(*words: str) -> str:
    """Run iproute2's ``ip`` and return its output."""
    done = subprocess.run(["ip", *words], capture_output=True, text=True)
    if done.returncode:
        raise LimitError(
            f"`ip {' '.join(words)}` failed: {done.stderr.strip()}. Run this where network namespaces are "
            "allowed, for example outside a container"
        )
    return done.stdout


def _remove_left_behind() -> None:
    """Remove the namespaces of processes that have ended."""
    for name in os.listdir(_NAMESPACES) if os.path.isdir(_NAMESPACES) else ():
        made = re.fullmatch(r"dsm-(\d+)-[0-9a-f]{6}-(?:\d+|switch)", name)
        if made and not os.path.exists(f"/proc/{made[1]}"):
            subprocess.run(["ip", "netns", "del", name], capture_output=True)


class Network:
    """Hosts with one address each, connected by a switch; a context manager.

    Parameters
    ----------
    nodes : int
        Number of hosts.

    Raises
    ------
    LimitError
        This process cannot create network namespaces; doing so requires root.
    """

    def __init__(self, nodes: int) -> None:
        _remove_left_behind()
        name = f"dsm-{os.getpid()}-{uuid.uuid4().hex[:6]}"
        self.switch = f"{name}-switch"
        self.hosts = [f"{name}-{node}" for node in range(nodes)]
        self._isolated: set[int] = set()
        try:
            self._create()
        except BaseException:
            self.close()
            raise

    def _create(self) -> None:
        switch = self.switch
        ip("netns", "add", switch)
        ip("-n", switch, "link", "add", "switch", "type", "bridge", "forward_delay", "0")
        ip("-n", switch, "link", "set", "switch", "up")
        for node, host in enumerate(self.hosts):
            ip("netns", "add", host)
            port = f"port{node}"
            ends = (port, "netns", switch, "type", "veth", "peer", "name", "net0", "netns", host)
            ip("link", "add", *ends)
            ip("-n", switch, "link", "set", port, "master", "switch")
            ip("-n", switch, "link", "set", port, "up")
            ip("-n", host, "link", "set", "lo", "up")
            ip("-n", host, "addr", "add", f"{self.address(node)}/24", "dev", "net0")
            ip("-n", host, "link", "set", "net0", "up")

    @staticmethod
    def address(node: int) -> str:
        """Return the address of a host, which exists only in these namespaces."""
        return f"10.213.8.{node + 1}"

    def command(self, node: int) -> list[str]:
        """Return a command prefix that runs a program on a host.  It uses exec, so the pid is preserved."""
        return ["ip", "netns", "exec", self.hosts[node]]

    def cut(self, one: int, other: int) -> None:
        """Cut the link between two hosts.

        Cut one link at a time: after a second cut, all four hosts are disconnected from each other.
        """
        self._isolate(one, True)
        self._isolate(other, True)

    def heal(self) -> None:
        """Repair all links."""
        for node in sorted(self._isolated):
            self._isolate(node, False)

    def _isolate(self, node: int, on: bool) -> None:
        port = (f"port{node}", "type", "bridge_slave", "isolated", "on" if on else "off")
        ip("-n", self.switch, "link", "set", *port)
        (self._isolated.add if on else self._isolated.discard)(node)

    def close(self) -> None:
        """Remove the hosts and the switch."""
        for name in (*self.hosts, self.switch):
            subprocess.run(["ip", "netns", "del", name], capture_output=True)

    def remains(self) -> list[str]:
        """Return the names of this network's namespaces that still exist."""
        return [name for name in (*self.hosts, self.switch) if os.path.exists(f"{_NAMESPACES}/{name}")]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
