"""`start`: makes the calling process rank 0 of a job, whose other ranks serve its parallel calls.

The ranks come from one of three places.  A launcher may have started the whole program on each of them.
Otherwise, `dsm run` starts them (`launcher`), or Dask or Ray does (`engines`).
"""

import atexit
import contextlib
import copy
import os
import sys
import threading
from typing import Any

from dsm.base import arguments
from dsm.base.public import public
from dsm.base.settings import VARIABLES, settings
from dsm.errors import UsageError
from dsm.starter import engines, launcher, serving, versions
from dsm.system.processes.manager_process import is_of_outer_job
from dsm.worker import exit_status
from dsm.worker.attach import attach, end_checkpoints
from dsm.worker.discovery import launchers
from dsm.worker.loops.calls import Dispatcher
from dsm.worker.loops.process import settings as loop_settings
from dsm.worker.node import Node, current_node
from dsm.worker.runtime import process_tree

#: The flags of `dsm run` that stand for a variable, by the name of their argument.
_VARIABLE_OF = {row.flag[2:].replace("-", "_"): row for row in VARIABLES.values() if row.flag}

#: The arguments with which the current job was started.
_request: object = None


@public
def start(
    engine: Any = None, /, *, workers: int | None = None, nodes: int | None = None,
    hosts: str | list[str] | None = None, **options: Any,
) -> Node:  # fmt: skip
    """Start a job whose rank 0 is this process, and return its node.

    The program stays serial.  The other ranks wait for `Node.parallel`, `Node.parallel_for` and `Node.map`.
    The job ends with this process, or when the node is closed.  Arrays default to ``"release"``.

    Under `dsm run`, srun or mpirun, the launcher has chosen the ranks.  This call then returns only on rank
    0, and the others exit at the end of the job.

    Parameters
    ----------
    engine
        A Dask client, to start a rank on each of its workers.  Or the module ``ray``, to start one for each
        of its cluster's processors.
    workers
        The number of ranks, including this process.  The default is one for each processor of this machine
        or, under Slurm, one for each task or processor of the current step or allocation.  With an `engine`,
        the call waits until that has room for this many.
    nodes
        Divide the ranks among this many nodes on this machine.
    hosts
        Start the ranks over ssh, as in ``"alpha:8,beta:8"``.  If this machine is not listed, it has only
        rank 0.
    **options
        Other options of `dsm run`, such as ``memory="8G"``, ``check_races=True`` or ``hostfile="hosts"``.

    Returns
    -------
    Node
        A further call with the same arguments returns the same node, unless the job has failed.  Any other
        call ends the earlier job first.

    Raises
    ------
    UsageError
        An argument is invalid, this is not the main thread, or the process has called `attach`.  Or the
        engine has too few workers, or a rank runs another minor version of Python.
    NodeLostError
        The job did not start.

    Examples
    --------
    >>> with dsm.start(workers=4) as node:  # doctest: +SKIP
    ...     a = node.array("a", 1000)
    ...     node.parallel_for(a, lambda rows: a[rows].fill(1))
    """
    global _request
    placement: dict[str, Any] = {"workers": workers, "nodes": nodes, "hosts": hosts}
    placement |= {name: options.pop(name, None) for name in launcher.FLAGS}
    placement = {name: value for name, value in placement.items() if value is not None}
    for name in placement.keys() & {"workers", "nodes"}:
        placement[name] = arguments.check_count(placement[name], name, 1, sys.maxsize)
    variables = _variables(options)
    is_launched, request = is_rank(), (engine, copy.deepcopy(placement), variables)
    if node := _reusable_node(is_launched or request == _request):
        return node
    if is_launched and _request:
        raise UsageError(
            "cannot start a second job: the launcher's other ranks have exited with the first one. Call "
            "dsm.start() once, and keep its node open"
        )
    with contextlib.ExitStack() as undo:
        before = loop_settings.read()
        launcher.set_variables(variables, undo)
        consistency = settings.consistency if os.environ.get("DSM_CONSISTENCY", "").strip() else "release"
        launcher.set_variables({"DSM_CONSISTENCY": consistency}, undo)
        undo.callback(end_checkpoints)
        if is_launched:
            if attach().rank:
                serving.serve(holds_output=False)
                sys.exit()
        elif engine is None:
            launcher.start(placement, undo)
        else:
            engines.start(engine, placement, undo)
        node = attach()
        undo.callback(node.close)
        if reason := versions.mismatch(node):
            raise UsageError(f"cannot start the job: {reason}")
        dispatcher = Dispatcher(node._as_rank(), loop_settings.of_new_ranks(before, is_launched))
        undo.callback(atexit.unregister, atexit.register(lambda: node._close(exit_status.has_failed())))
        dispatcher.after_close = undo.pop_all()
    node._lead(dispatcher)
    _request = request
    return node


def _variables(options: dict[str, Any]) -> dict[str, str]:
    """Check the options that set a variable, and return the variables."""
    found = {}
    for name, value in options.items():
        if name not in _VARIABLE_OF:
            known = ", ".join(sorted(["workers", "nodes", "hosts", *launcher.FLAGS, *_VARIABLE_OF]))
            raise UsageError(f"dsm.start() has no option {name!r}. Its options are {known}")
        if value is not None:
            row = _VARIABLE_OF[name]
            found[row.name] = ("off", "on")[value] if isinstance(value, bool) else launcher.text_of(value)
            row.parse(found[row.name], name)
    return found


def is_rank() -> bool:
    """Return whether this process is a rank already."""
    if settings.node.startswith("@") and os.environ.get("DSM_RANK") and not is_of_outer_job(settings.node):
        return True
    return not settings.private and launchers.find_job(process_tree.own_lineage()) is not None


def _reusable_node(is_same: bool) -> Node | None:
    """Return the node of an earlier call if it is still wanted and usable.  Otherwise, end its job."""
    if threading.current_thread() is not threading.main_thread():
        raise UsageError("cannot start a job outside the main thread. Call dsm.start() there")
    node = current_node()
    if node is None or (not node._is_started and is_rank()):
        return None
    if not node._is_started and not node.lost:
        raise UsageError(
            "cannot start a job: this process has called dsm.attach(). Close that node first, or replace the "
            "call with dsm.start()"
        )
    if node._is_started:
        dispatcher = node._serial_dispatcher("dsm.start()")
        if is_same and not dispatcher.damage and not node.lost and len(node.alive) == node.size:
            return node
    node.close()
    return None
