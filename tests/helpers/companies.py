"""Watch the companies of a `dsm.testing.Cluster`, and kill its nodes."""

from __future__ import annotations

import ctypes
import os
import signal
from concurrent.futures import ThreadPoolExecutor

from dsm.inspection import ask_status
from helpers.waiting import wait_value


def node_statuses(manager):
    """Ask a manager for the status of all nodes.  Its socket exists only in its network namespace."""

    def ask():
        path = f"/proc/{manager.pid}/ns/net"
        if not os.path.samefile(path, "/proc/self/ns/net"):
            with open(path) as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return getattr(ask_status(manager.socket), "nodes", ())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(ask).result()


def wait_protected(cluster, without=()):
    """Wait until the running nodes, except `without`, are the only members and all backups are complete.

    Returns the group configuration.
    """
    live = [each for each in cluster.managers if each.process.poll() is None and each.node not in without]
    numbers = tuple(each.node for each in live)

    def settled():
        nodes = node_statuses(live[0])
        if len(nodes) != len(live) or {(n.members, n.group_config) for n in nodes} != {
            (numbers, nodes[0].group_config)
        }:
            return None
        return (
            None
            if any(company.filling for company in nodes[0].group_config.companies)
            else nodes[0].group_config
        )

    return wait_value(settled, 60, f"nodes {numbers} have complete backups")


def kill_node(cluster, node):
    """Kill a node's manager.  Its workers get `NodeLostError`."""
    process = cluster.managers[node].process
    process.send_signal(signal.SIGKILL)
    process.wait(60)
