"""Gives access to this process's node from modules that `Node` itself imports.

Arrays, regions, locks, blocks and leases are sent to other processes as references.  Unpickling passes no
context, so the receiver opens them on its own node, after attaching to it if necessary.  This is the one way
in which a lower layer of the worker reaches up, which is why the node has no type here.  All other code gets
what it needs as arguments.
"""

import importlib
from contextvars import ContextVar
from typing import Any

from dsm.base.settings import settings
from dsm.errors import UsageError

#: The `Node` of this process, or None; `dsm.worker.attach` sets it.
node: Any = None
#: The consistency that the program has passed to `dsm.attach` for `node`, or None.
consistency: str | None = None
#: The arguments of the `attach_to` call in progress.  `dsm.worker.discovery.find_node` reads them.
opening: ContextVar[tuple[str, str]] = ContextVar("opening", default=("", ""))


def current_node() -> Any:
    """Return this process's node if it is open, or None."""
    found = node
    return None if found is None or found.closed else found


def default_consistency() -> str:
    """Return the consistency of a new array or region that names none."""
    return consistency if consistency and current_node() is not None else settings.consistency


def attach() -> Any:
    """Call `dsm.attach` and return its result."""
    return importlib.import_module("dsm.worker.attach").attach()


def attach_to(cluster: str, what: str) -> Any:
    """Return this process's node in `cluster`.  This attaches if necessary, but never starts a node.

    Parameters
    ----------
    cluster
        Id of the cluster in which the reference was created.
    what
        A description of the object being opened, for the error message, such as "this array".

    Raises
    ------
    UsageError
        This process is attached to another cluster, or `cluster` has no node on this host.
    """
    token = opening.set((cluster, what))
    try:
        found = attach()
    finally:
        opening.reset(token)
    if found.cluster != cluster:
        raise UsageError(
            f"cannot open {what}: it belongs to cluster {cluster}, and this process is attached to "
            f"{found.cluster}. Call dsm.attach().close() here first, or start this process with the "
            "DSM_NODE of the sending process"
        )
    return found
