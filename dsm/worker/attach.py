"""`attach`: connect this process to a node.

A process has one `Node`, which stays open until the process ends (`dsm.worker.exit_status`).  A forked
child keeps the same `Node` object, but attaches as a separate worker.
"""

from __future__ import annotations

import functools
import os
import sys
from typing import TYPE_CHECKING

from dsm.base.public import public
from dsm.base.settings import CHECKPOINT_VARIABLES, Settings, settings
from dsm.errors import DSMError, LimitError, UsageError
from dsm.system.processes import fork_lock
from dsm.worker import exit_status
from dsm.worker.arrays import numpy_subscripts
from dsm.worker.compat import pandas_blocks, picklers
from dsm.worker.discovery import find_node
from dsm.worker.node import Node, current_node
from dsm.worker.runtime import (
    current,
    deferred,
    discarded_errors,
    os_limits,
    process_tree,
    races,
    system_calls,
)
from dsm.worker.runtime.fault_errors import Raiser
from dsm.worker.runtime.threads import RequestLock

if TYPE_CHECKING:
    from dsm.worker.arrays import reference
    from dsm.worker.checkpoints.schedule import CheckpointSchedule
else:
    reference = deferred.DeferredModule("dsm.worker.arrays.reference")

#: Guards the variables below and `current.node`; a forked child creates a new lock.
_lock = RequestLock()
_attaching = False
_raiser: Raiser | None = None
_prepared = False
#: Set in a rank of a job with checkpoints.  It outlives the node, so a later `Node.step` gets a clear error.
_schedule: CheckpointSchedule | None = None


@public
def attach(*, consistency: str | None = None) -> Node:
    """Attach this process to its node and return the node.

    The process joins the node of its job (`dsm run`, srun, mpirun, mpiexec, `dsm.dask`, `dsm.ray`), of its
    program or of its parent.  If there is no such node, it starts a private one, which ends with its last
    worker.  In a forked child, the arrays of the parent stay valid.

    Under srun, mpirun and mpiexec, the call waits until all hosts have joined.  With checkpoints, it waits
    until all ranks have attached and the saved state has been restored.

    Parameters
    ----------
    consistency
        The default for the arrays and regions that this process creates from now on: ``"sequential"`` or
        ``"release"``.  ``"release"`` is faster on several nodes, but the program must synchronize between a
        write and another worker's access.  The choice overrides DSM_CONSISTENCY and ``dsm run
        --consistency``, and lasts until the node is closed or lost.  Forked children keep it; spawned ones
        do not.  None keeps the default as it is: an earlier call's choice, or else DSM_CONSISTENCY, or else
        ``"sequential"``.

    Returns
    -------
    Node
        Every call returns the same object until that object is closed.  If you use it in a ``with``
        statement, it is closed at the end of the block.

    Raises
    ------
    NodeLostError
        The manager of the node that DSM_NODE names has ended, a manager did not start, or the hosts of the
        job did not find each other in time.
    UsageError
        `consistency` is invalid, or differs from an earlier call's.  An environment variable is malformed,
        the directory in DSM_RENDEZVOUS is unusable, or the node is in another network namespace.  With
        checkpoints: the directory or its checkpoint is unusable.
    AuthenticationError
        The manager belongs to another user.
    LimitError
        This process or the node has reached a limit, such as the number of open files.

    Examples
    --------
    >>> import dsm
    >>> with dsm.attach(consistency="release") as node:
    ...     a = node.array("grid", (1024, 1024), "f8")
    ...     a[0] = 1.0
    """
    if consistency is None:
        return _open_node()
    chosen = Settings.consistency.parse(consistency, "consistency")
    node = _open_node()
    with _lock:
        # Otherwise, a library could silently weaken the arrays that the program creates later.
        if current.consistency not in (None, chosen):
            raise UsageError(
                f"cannot attach with consistency={chosen!r}: an earlier dsm.attach() in this process or its "
                f"parent chose {current.consistency!r}. Omit the argument, and pass consistency={chosen!r} "
                "to each array that needs it"
            )
        current.consistency = chosen
    return node


def _open_node() -> Node:
    """Return this process's node, after attaching if it has no usable one."""
    global _attaching
    node = current_node()
    if node is not None and not node.lost:
        return node
    if sys.is_finalizing():
        raise UsageError(
            "cannot attach: Python is shutting down and cannot start threads. Attach before the program "
            "ends, and leave the node open"
        )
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
                current.consistency = None
                _reserve_standard_streams()
                _prepare()
                node = Node(find_node.join(_current_raiser()))
                try:
                    races.start_check(node._attachment)
                    node._regions.views.inherit()
                    node._attachment.start_profile()
                    _start_checkpoints(node)
                except BaseException:
                    node._close(failed=True)
                    raise
                current.node = node
            return node
        except (OSError, RuntimeError, MemoryError) as error:
            if isinstance(error, DSMError) or not os_limits.is_limit_error(error):
                raise
            raise LimitError(f"cannot attach: {error!r}: {os_limits.explain(error)}") from None
        finally:
            _attaching = False


def _start_checkpoints(node: Node) -> None:
    """If this process is a rank of a job with checkpoints, take part in them."""
    global _schedule
    checkpoints = settings.checkpoints
    if checkpoints and not process_tree.is_multiprocessing_child() and not node._attachment.place.guest:
        # Other jobs start faster without these.
        from dsm.services.worker.heaps.checkpoints import HeapBlocks
        from dsm.worker.checkpoints.schedule import CheckpointSchedule
        from dsm.worker.checkpoints.team import Team

        is_alone = node._attachment.place.private or node.size == 1
        collectives = None if is_alone else node._collectives()
        open_heap = functools.partial(HeapBlocks, node._services.heaps)
        team = Team(node._attachment, node._regions, node._objects, open_heap, collectives)
        schedule = CheckpointSchedule(checkpoints, team)
        node._step, _schedule = schedule.start(), schedule
        for name in CHECKPOINT_VARIABLES:  # child processes are not ranks
            os.environ.pop(name, None)
    node._on_step = _schedule.reach if _schedule else None


def end_checkpoints() -> None:
    """Let this process take part in another job, which may resume from the same directory."""
    global _schedule
    if _schedule:
        _schedule.end()
    _schedule = None


def _reserve_standard_streams() -> None:
    """Open /dev/null for each closed standard stream, so that dsm never reuses descriptors 0 to 2.

    Otherwise, output could overwrite shared memory, and a redirection could close one of dsm's sockets.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number


def _prepare() -> None:
    """Install the hooks for this process, unless an earlier `attach` has installed them."""
    global _prepared
    if _prepared:
        return
    announces = settings.announce
    system_calls.install()  # first, because it raises an error for an invalid DSM_SYSCALLS
    _prepared = True
    if announces:
        numpy_subscripts.wrap()
    deferred.install()
    picklers.install(_reduce)
    pandas_blocks.install()
    exit_status.install()
    discarded_errors.watch_interrupts()
    os.register_at_fork(
        before=_before_fork, after_in_parent=fork_lock.leave_to_child, after_in_child=_after_fork
    )
    os.register_at_fork(after_in_child=fork_lock.release)


def _reduce(what: object) -> object:
    """Load and call `reference.reduce_for_pool`.  This cannot be a lambda, because Dask pickles it."""
    return reference.reduce_for_pool(what)


def _current_raiser() -> Raiser:
    global _raiser
    if _raiser is None:
        _raiser = Raiser()
    return _raiser


def _before_fork() -> None:
    if node := current_node():
        node._attachment.before_fork()


def _after_fork() -> None:
    """Attach a forked child as a separate worker, with the parent's regions at the same addresses."""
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
