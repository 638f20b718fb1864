"""Turns failed page faults into Python exceptions in the thread that faulted.

A signal handler cannot raise an exception.  When a page cannot be fetched, the shim's handler maps a *poison
page* in its place, so that the instruction can finish, and queues the error.  Python raises the error at the
thread's next *safe point*: a call, a return or the end of a loop iteration (see `safepoints`).  Code
without a safe point can call `Raiser.check`.  If the operation keeps running, dsm prints the error.

To raise the error, dsm makes the class `_PageFault` pending in the thread with `PyThreadState_SetAsyncExc`.
This function requires the global interpreter lock:

* If the faulting thread holds the lock, as in ``a[0]``, the shim's handler calls the function itself.  It
  also does so in the last finalizers of a program, after Python has stopped all other threads.
* Otherwise, the shim writes to a descriptor and pauses the thread.  This happens in numpy's long loops, which
  release the lock.  A daemon thread in this module makes the exception pending and lets the thread continue.

To raise the pending exception, Python calls the class in that thread.  This call takes the thread's error
from the queue and returns an exception with the right message.  If an operation touches many lost pages, it
raises only one error, for the first page.  If Python discards the exception, `discarded` raises it again.

Some threads, such as those of a BLAS library, are unknown to Python.  If the process has only one Python
thread, that thread must be waiting for them, so it gets the error.  Otherwise dsm prints a message and kills
the process with SIGBUS, because results that were computed from poison pages must not be used.  `ClosedError`
is different: every Python thread gets it, and the process continues.

The queue outlives the node, because old arrays raise `ClosedError` after ``node.close()``.  Each process
therefore has a single `Raiser`.
"""

import atexit
import contextlib
import ctypes
import math
import os
import signal
import sys
import threading
import time
from typing import Any, ClassVar

from dsm import _native
from dsm.errors import DSMError, InternalError, PeerError, Status, error_for
from dsm.worker.compat import safepoints, source_lines
from dsm.worker.runtime import discarded_errors, region_labels
from dsm.worker.runtime.threads import Watcher

_REASONS = {
    Status.CLOSED: "the region was destroyed, or this process has closed its node. Open or create it again",
    Status.LEASE_EXPIRED: f"it {region_labels.LEASE_IS_OVER}",
    Status.NODE_LOST: "the manager of this node has ended, and its pages are lost. Start the program again",
    Status.PAGE_LOST: "it was lost with {peer}. Other pages can still be used",
    Status.PAGE_TIMEOUT: "{peer} did not provide it in time: it is cut off, has a stopped process, or has "
    "pinned the page (see `dsm status`). The page is not lost. Try again, or raise DSM_PAGE_TIMEOUT. "
    "Restore the operation's output first, because it may be partly written",
    Status.LIMIT: "this process has no memory maps left. Raise vm.max_map_count, or use a larger page_size",
}

#: How long a thread that is unknown to Python waits for the daemon thread.  That thread needs the
#: interpreter's lock, whose holder may be waiting for the failed thread.
PAUSE_NS = 1_000_000_000

#: How often to poll the queue in a process where the shim cannot signal errors.
_POLL_S = 0.005

#: An error is printed if its operation is still accessing absent pages after this long.
_OVERDUE_S = 2.0

_api = ctypes.pythonapi


def _make_pending(ident: int, cls: type[BaseException]) -> None:
    """Make an exception class pending in a thread, replacing any exception that is already pending."""
    _api.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(cls))


class _PlaceholderError(BaseException):
    """A harmless exception that `_discard_pending` uses to overwrite the pending one."""


def _discard_pending() -> None:
    """Discard the exception that is pending in the calling thread.

    This function replaces it with a placeholder, waits until Python raises the placeholder, and catches it.
    If a Python signal handler runs at the same moment, the placeholder may interrupt it.  A KeyboardInterrupt
    is still raised.
    """
    interrupted: BaseException | None = None
    try:
        while True:
            try:
                _make_pending(threading.get_ident(), _PlaceholderError)
                for _ in range(100):  # CPython raises the placeholder at the end of an iteration
                    pass
            except _PlaceholderError:
                raise
            except BaseException as error:  # a signal handler ran first and raised this
                interrupted = error
    except _PlaceholderError as placeholder:
        # A `sys.monitoring` callback is a safe point, so the placeholder can interrupt the clauses above.
        caught = placeholder.__context__
        if caught is not None and caught.__traceback__ and caught.__traceback__.tb_frame is sys._getframe():
            interrupted = caught
        if interrupted is not None:
            raise interrupted from None


class _PageFault(DSMError):
    """The class that dsm makes pending.  Calling it returns the exception for the current thread's error."""

    raiser: ClassVar[Raiser]

    def __new__(cls, *raised: object) -> Any:
        # CPython may call the class a second time and pass the exception that the first call returned.
        return raised[0] if raised and isinstance(raised[0], BaseException) else cls.raiser.collect()


_PageFault.__module__, _PageFault.__qualname__ = DSMError.__module__, DSMError.__qualname__


class Raiser:
    """Takes errors from the shim's queue and raises each one in the thread that caused it."""

    def __init__(self) -> None:
        #: Held from the time an error is taken from the queue until it is pending in its thread.  The lock is
        #: reentrant, because a pending exception may be raised in a thread that is holding it.
        self._mutex = threading.RLock()
        #: Errors that were taken from the queue but have not been raised yet, by `Thread.ident`.  The shim
        #: does not queue any more errors for these threads.
        self._taken: dict[int, list[_native.PageError]] = {}
        #: When to print the first error of each thread in `_taken`; infinite once it has been printed.
        self._print_at: dict[int, float] = {}
        #: The shim writes to this descriptor when a thread is waiting for its exception.  It stays open until
        #: the process exits.
        self.error_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        _PageFault.raiser = self
        safepoints.install(_PageFault, self.check)
        atexit.register(self.check)  # C code may have cleared an exception before Python created it
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            _native.lib.dsm_watch_interrupts()
        source_lines.describe_frames()
        self._watcher = Watcher({self.error_fd: self._deliver})

    def renew(self) -> None:
        """In a forked child, start a new daemon thread and create a new eventfd with the same number."""
        self._mutex = threading.RLock()
        self._taken.clear()
        self._print_at.clear()
        self._watcher.forget()
        fresh = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        os.dup2(fresh, self.error_fd, inheritable=False)
        os.close(fresh)
        self._watcher = Watcher({self.error_fd: self._deliver})

    def poll(self) -> None:
        """Start polling for errors.

        If a forked child fails to attach, its shim cannot signal errors through `error_fd`, so the child has
        to poll the queue.
        """

        def look() -> None:
            while True:
                time.sleep(_POLL_S)
                with self._mutex:
                    self._take_all()

        threading.Thread(target=look, name="dsm-poll", daemon=True).start()

    def check(self) -> None:
        """Raise the calling thread's pending error, if there is one."""
        if error := self._take_own():
            try:
                raise error
            finally:
                del error  # `discarded` must see when it is freed, so avoid a cycle through the traceback

    def collect(self) -> BaseException:
        """Return the exception for the calling thread's error."""
        try:
            error = self._take_own()
        except Exception:
            self._exit_if_finalizing()
            raise
        if error is None:
            return InternalError("a page could not be fetched, and its error has already been raised")
        return error

    @staticmethod
    def _exit_if_finalizing(calls: Any = (sys.is_finalizing, os.write, os._exit)) -> None:
        """Fail the process if no exception can be created.  Python may have cleared any module by now."""
        is_finalizing, write, exit_now = calls
        if is_finalizing():
            try:
                write(2, b"dsm: exiting with status 1, because a memory access failed during shutdown\n")
            finally:
                exit_now(1)

    def _take_own(self) -> BaseException | None:
        """Return the calling thread's first error and discard any others; None if there is no error."""
        ident = threading.get_ident()
        if sys.is_finalizing():  # Python may have stopped a thread that held the lock
            self._mutex = threading.RLock()
        try:
            # Not `with`: Python 3.14 can raise a pending exception between taking the lock and entering the
            # block, and then never releases the lock.
            self._mutex.acquire()
            if ident in self._taken:  # another thread may have made it pending
                _discard_pending()
            self._take_all()
            taken = self._finish(ident)
        finally:
            try:  # noqa: SIM105, a context manager could be interrupted too
                self._mutex.release()
            except RuntimeError:  # Ctrl-C ended the wait for the lock
                pass
        for error in taken:
            # An earlier thread may have had the same identifier.
            if error.ident == ident and error.thread != threading.get_native_id():
                discarded_errors.exit_process(self._exception(error))
        due = discarded_errors.take_due()
        exception = self._exception(taken[0]) if taken else due
        return discarded_errors.watch(exception) if exception else None

    def _deliver(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.error_fd)
        with self._mutex:
            self._take_all()
        return True

    def _take_all(self) -> None:
        """Drain the error queue, and make an exception pending in every affected thread but this one."""
        while (error := _native.error_take()) is not None:
            for ident in self._receivers(error):
                taken = self._taken.setdefault(ident, [])
                if error not in taken:  # the shim repeats an error while its thread keeps faulting
                    taken.append(error)
                if ident != threading.get_ident():
                    safepoints.make_pending(ident)
                    self._print_if_overdue(ident, taken[0])
            _native.error_pending(error)
        for ended in self._taken.keys() - sys._current_frames().keys():
            for error in self._finish(ended):
                if error.ident == ended and not sys.is_finalizing():
                    discarded_errors.exit_process(self._exception(error))

    def _finish(self, ident: int) -> list[_native.PageError]:
        """Remove and return a thread's errors, and restore their pages."""
        self._print_at.pop(ident, None)
        taken = self._taken.pop(ident, [])
        for error in taken:
            _native.error_raised(error)
        if taken and not self._taken:
            safepoints.remove_if_unused()
        return taken

    def _print_if_overdue(self, ident: int, error: _native.PageError) -> None:
        now = time.monotonic()
        if now < self._print_at.setdefault(ident, now + _OVERDUE_S):
            return
        self._print_at[ident] = math.inf
        exception = self._exception(error)
        message = (
            f"dsm: {type(exception).__name__}: {exception}\n"
            "dsm: Python can raise this error only when the running operation ends, which may take minutes. "
            f"Wait for it, or kill process {os.getpid()}\n"
        )
        with contextlib.suppress(OSError):
            os.write(2, message.encode(errors="backslashreplace"))

    def _receivers(self, error: _native.PageError) -> set[int]:
        """Return the `Thread.ident` of each thread that must raise an error."""
        threads = set(sys._current_frames())
        if error.ident in threads:
            return {error.ident}
        if sys.is_finalizing():  # the error came from a daemon thread that Python has stopped
            return set()
        waiting = threads - {
            thread.ident for thread in threading.enumerate() if thread.name.startswith("dsm-")
        }
        if len(waiting) != 1 and error.status != Status.CLOSED:
            _die(error.thread, self._exception(error))
        return waiting

    def _exception(self, error: _native.PageError) -> BaseException:
        error = region_labels.unpack_error(error)
        status = error.status
        if status == Status.NOT_PERMITTED:
            return region_labels.store_refused(error.region)
        if status == Status.CLOSED and region_labels.is_lease(error.region):
            status = Status.LEASE_EXPIRED
        known = Status(status) if status in set(Status) else Status.INTERNAL
        peer = error.peer - 1 if error.peer else None
        node = "the node that had it" if peer is None else f"node {peer}"
        reason = _REASONS.get(known, f"the fault ended with status {status}").format(peer=node)
        if status == Status.CLOSED:
            reason += region_labels.source_remark(error.region)
        if known == Status.LIMIT and error.peer:
            reason = _native.worker_refusal(error.peer)
        region = region_labels.label(error.region)
        if status == Status.CANCELLED:
            return KeyboardInterrupt(
                f"page {error.page} of {region} was waiting for memory or for another node. The output "
                "of the interrupted operation may contain invalid values"
            )
        exception = error_for(status, f"page {error.page} of {region} (at {error.address:#x}): {reason}")
        if isinstance(exception, PeerError):
            exception.region = region_labels.name_of(error.region)
            exception.page, exception.peer = error.page, peer
        return exception


def _die(native_id: int, exception: BaseException) -> None:
    """Kill the process with SIGBUS, because the thread is using a poison page and cannot get an exception."""
    message = f"dsm: {type(exception).__name__} in thread {native_id}, unknown to Python: {exception}\n"
    os.write(2, message.encode())
    ctypes.CDLL(None).signal(int(signal.SIGBUS), None)  # SIG_DFL; signal.signal works only in the main thread
    os.kill(os.getpid(), signal.SIGBUS)
