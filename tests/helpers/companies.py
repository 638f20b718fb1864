"""Watch the companies of a `dsm.testing.Cluster`, and kill its nodes."""

from __future__ import annotations

import signal

from dsm.inspection import ask_status
from helpers.waiting import wait_value


def wait_protected(cluster, without=()):
    """Wait until the running nodes, except `without`, are the only members and all backups are complete.

    Returns the roster.
    """
    live = [each for each in cluster.managers if each.process.poll() is None and each.node not in without]
    numbers = tuple(each.node for each in live)

    def settled():
        nodes = getattr(ask_status(live[0].socket), "nodes", ())
        if len(nodes) != len(live) or {(n.members, n.roster) for n in nodes} != {(numbers, nodes[0].roster)}:
            return None
        return None if any(company.filling for company in nodes[0].roster.companies) else nodes[0].roster

    return wait_value(settled, 60, f"nodes {numbers} have complete backups")


def kill_node(cluster, node):
    """Kill a node's manager.  Its workers get `NodeLostError`."""
    process = cluster.managers[node].process
    process.send_signal(signal.SIGKILL)
    process.wait(60)
