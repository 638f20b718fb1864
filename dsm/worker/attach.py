"""`attach`: connect this process to a node.

A process has one `Node`, which is closed when the interpreter exits and attached again in a child of fork.
If the process ends with an uncaught exception, it is reported as dead, so that workers that wait for it at a
barrier get an error.
"""

from __future__ import annotations

import atexit
import os
import sys
from multiprocessing import process, util

from dsm.errors import DSMError, LimitError, UsageError
from dsm.worker import current, discovery, hooks, oslimits, reference
from dsm.worker.current import current_node
from dsm.worker.faulterrors import Raiser
from dsm.worker.node import Node
from dsm.worker.threads import RequestLock

#: Priority of multiprocessing's finalizers: this one runs after all others.
_LAST = -1000

#: Guards the variables below and `current.node`; a child of fork makes a new one.
_lock = RequestLock()
_attaching = False
_raiser: Raiser | None = None
_prepared = False
#: True if an exception ends this process.  When `atexit` runs, multiprocessing has already cleared the
#: exception.
_failed = False


def attach() -> Node:
    """Attach this process to its node and return the node.

    A program that `dsm run` started joins the node of the job.  Otherwise, this starts a private node, which
    ends with its last worker.  Child processes (multiprocessing, subprocess, joblib) join the same node; in a
    child of fork, the arrays of the parent stay valid.

    Returns
    -------
    Node
        The same object until it is closed.  It is also a context manager, which closes it.

    Raises
    ------
    NodeLostError
        The manager of the node that DSM_NODE names has ended, or a private manager did not start.
    UsageError
        DSM_NODE, DSM_RANK or DSM_SIZE is malformed.
    AuthenticationError
        The manager belongs to another user.
    LimitError
        This process or the node has reached a limit, such as the number of open files.

    Examples
    --------
    >>> import dsm
    >>> with dsm.attach() as node:
    ...     a = node.array("grid", (1024, 1024), "f8")
    ...     a[0] = 1.0
    """
    global _attaching
    node: Node | None = current_node()
    if node is not None and not node.lost:
        return node
    with _lock:
        if _attaching:
            raise UsageError(
                "cannot attach: a signal handler or finalizer called dsm.attach() while this thread was "
                "attaching. Attach before you install the handler"
            )
        try:
            _attaching = True
            node = current_node()
            if node is not None and node.lost:
                node.close()
                node = None
            if node is None:
                _prepare()
                node = current.node = Node(discovery.join(_current_raiser()))
            return node
        except (OSError, RuntimeError, MemoryError) as error:
            if isinstance(error, DSMError) or not oslimits.is_limit_error(error):
                raise
            raise LimitError(f"cannot attach: {error!r}: {oslimits.explain(error)}") from None
        finally:
            _attaching = False


def _prepare() -> None:
    """Install the hooks that this process needs once, for all its nodes."""
    global _prepared
    if _prepared:
        return
    _prepared = True
    hooks.install()
    reference.install()
    atexit.register(_close_at_exit)
    os.register_at_fork(after_in_child=_after_fork)
    util.register_after_fork(_announce_end, _announce_at_end)
    _announce_at_end()


def _current_raiser() -> Raiser:
    global _raiser
    if _raiser is None:
        _raiser = Raiser()
    return _raiser


def _close_at_exit() -> None:
    node = current_node()
    if node is not None:
        node._close(_is_failing())


def _is_failing() -> bool:
    """Whether an uncaught exception other than SystemExit ends this process."""
    global _failed
    kind = sys.exc_info()[0]  # multiprocessing calls this before it handles the exception of its function
    if kind is not None:
        _failed = not issubclass(kind, SystemExit)
    return _failed or (hasattr(sys, "last_value") and not hasattr(sys, "ps1"))


def _announce_end() -> None:
    node = current_node()
    if node is not None and not _is_failing():
        node._attachment.announce_end()


def _announce_at_end(_: object = None) -> None:
    """Announce the end of a child of multiprocessing, which may exit without running `atexit`."""
    if process.parent_process() is not None:
        util.Finalize(None, _announce_end, exitpriority=_LAST)


def _after_fork() -> None:
    """Attach a child of fork as a worker of its own, with the parent's regions at the same addresses."""
    global _lock, _attaching
    _lock, _attaching = RequestLock(), False
    if _raiser is not None:
        _raiser.renew()
    node = current_node()
    if node is None or _raiser is None:
        return
    try:
        node._renew()
    except Exception as error:
        _raiser.poll()
        print(f"dsm: child process {os.getpid()} cannot attach to {node!r}: {error}", file=sys.stderr)
