"""Tells the manager whether a worker's program ended normally.

The worker stays attached until its process ends, so `atexit` functions, finalizers and daemon threads can use
shared memory like any other memory.  When the process has ended, the manager releases the worker's locks and
publishes its writes.  It treats the worker as dead unless the worker has announced a normal exit.  This
module makes that announcement if the program ends without an uncaught exception.

A process that joins its children or calls MPI_Finalize could deadlock, because the other processes may be
waiting for it.  To avoid this, the worker *retires* first: it releases its rank and its locks, but keeps its
memory.
"""

import atexit
import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

from dsm.errors import ClosedError, NodeLostError
from dsm.protocol.wire import control
from dsm.worker.compat import c_api
from dsm.worker.compat.import_hooks import when_imported
from dsm.worker.node import current_node
from dsm.worker.runtime import discarded_errors
from dsm.worker.runtime.process_tree import multiprocessing_parent
from dsm.worker.runtime.races import report_races

#: The id of this process if it is a multiprocessing child whose target function raised an exception.
_failed_child: int | None = None


def install() -> None:
    """Register the functions that run when this process or a forked child exits."""
    _join_children_last()
    atexit.register(_at_exit)
    if hasattr(threading, "_shutdown"):
        threading._shutdown = functools.partial(_join_threads, threading._shutdown)


def knows_multiprocessing() -> bool:
    """Return whether `_join_threads` can see the outcome of a child.  If not, each child counts as failed."""
    from multiprocessing.process import BaseProcess

    code = getattr(getattr(BaseProcess, "_bootstrap", None), "__code__", None)
    return code is not None and "exitcode" in code.co_varnames and "_shutdown" in code.co_names


def _is_failed_child() -> bool:
    is_child = multiprocessing_parent() is not None
    return _failed_child == os.getpid() or (is_child and not knows_multiprocessing())


def _join_children_last() -> None:
    """Make multiprocessing's exit function run after `_at_exit`, even if the program imports it later."""
    postponed: list[Callable[[], None]] = []

    def postpone(util: ModuleType) -> None:
        if function := getattr(util, "_exit_function", None):
            atexit.unregister(function)
            postponed.append(function)

    def run() -> None:
        for function in postponed:
            function()

    if "multiprocessing.util" not in sys.modules:
        atexit.register(run)
        when_imported(["multiprocessing.util"], postpone)


def _join_threads(shutdown: Callable[[], None]) -> None:
    """Call `shutdown`, and report the outcome of a multiprocessing child, which may not run `_at_exit`.

    `Process._bootstrap` catches any exception from the target function without calling a hook.  It then calls
    `threading._shutdown` to join the threads that are not daemons.  The outcome is visible only in the local
    variables of `_bootstrap`.
    """
    global _failed_child
    frame = sys._getframe().f_back
    while frame is not None and frame.f_code.co_name != "_bootstrap":
        frame = frame.f_back
    if frame is None:
        shutdown()
        discarded_errors.check_at_end()  # before the program's `atexit` functions can save invalid values
        return
    # sys.exit(1) gives the same status as an exception, but does not make `_bootstrap` import traceback.
    exited = "traceback" in frame.f_code.co_varnames and "traceback" not in frame.f_locals
    if _is_failed_child() or (frame.f_locals.get("exitcode") == 1 and not exited):
        _failed_child = os.getpid()
        _report(failed=True)
    shutdown()
    discarded_errors.check_at_end()
    if node := current_node():
        if used := node._used_services:
            used.object_heaps.registrations.close()
        node._attachment.raiser.check()  # instead of its `atexit` function
    if _failed_child != os.getpid():  # only now, because the process can be killed while its threads run
        _report(failed=False)


def has_failed() -> bool:
    """Return whether this process is exiting because of an uncaught exception."""
    return _is_failed_child() or (hasattr(sys, "last_exc") and not hasattr(sys, "ps1"))


def _at_exit() -> None:
    discarded_errors.check_at_end()
    node = current_node()
    if node is None:
        return
    # The last garbage collection must not close the connection while other finalizers still need it.
    c_api.keep(node._attachment.session)
    if used := node._used_services:
        used.stop()
    failed = has_failed()
    try:
        report_races(node._attachment, failed)
    finally:
        _report(failed)


def _report(failed: bool) -> None:
    node = current_node()
    if node is None:
        return
    node._attachment.end_profile(failed)
    if not failed:
        node._attachment.announce_end()
    if _waits_for_others():
        # Unlocking affects all threads of the worker, so avoid it while daemon threads may be using locks.
        unlock = failed or node._held.caller_holds_any() or not _has_daemon_threads()
        with contextlib.suppress(ClosedError, NodeLostError):
            node._attachment.session.call(control.Retire(unlock), control.Done)


def _has_daemon_threads() -> bool:
    """Whether the program has daemon threads, apart from those of dsm and of multiprocessing's queues."""
    names = (thread.name for thread in threading.enumerate() if thread.daemon)
    return any(not name.startswith(("dsm-", "QueueFeederThread")) for name in names)


def _waits_for_others() -> bool:
    """Whether this process will join its children or call MPI_Finalize before it ends."""
    children: list[Any] = getattr(sys.modules.get("multiprocessing"), "active_children", list)()
    return "mpi4py.MPI" in sys.modules or any(not child.daemon for child in children)
