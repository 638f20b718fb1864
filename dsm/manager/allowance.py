"""Decides how much memory this node may use.

The *limit* is DSM_MEMORY or a share of the machine or cgroup.  An access fails if it cannot be served within
the limit.  The *target* drops below the limit while the machine or cgroup is short of memory.  The node evicts
what it can to reach the target, but no access fails because of it.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.capacity import Capacity
from dsm.config import MIN_MEMORY_BYTES

#: The limit of a node with ``--memory 0``.
UNLIMITED = 1 << 62


class Allowance:
    """The memory limit and target of one node.

    Parameters
    ----------
    setting
        DSM_MEMORY in bytes: 0 for no limit, None for the default.
    capacity
        The machine or cgroup.
    """

    def __init__(self, setting: int | None, capacity: Capacity) -> None:
        default = max(capacity.share(1, 1), MIN_MEMORY_BYTES)
        self.limit = self.target = default if setting is None else setting or UNLIMITED
        #: Called when `limit` or `target` has changed.
        self.on_change: Callable[[], None] = lambda: None
        #: Returns how many bytes the node holds in memory.
        self.used: Callable[[], int] = lambda: 0
