"""Makes blocking calls to the manager, through slots in shared memory.

Locks, barriers, prefetches and pins all use this module.  A thread that is waiting for an answer regularly
returns to Python, so that signal handlers can run, for example after Ctrl-C.

If a timeout, Ctrl-C or an exception from a signal handler interrupts a wait, the call is *withdrawn*: the
worker sends `Op.CANCEL` with the number of the call's slot, and frees the slot once the call has ended.  If
the manager has granted the call in the meantime, the worker undoes it, for example by releasing the lock.
The withdrawal runs in a separate thread, where Python never raises KeyboardInterrupt.  The callback `granted`
records that the thread owns a lock before another interruption can occur.

Python can raise KeyboardInterrupt between any two bytecodes in the main thread.  To avoid leaking a slot,
`_Call.begin` claims the slot and records it in a single call into C: `map` calls `dsm_call_begin`, and
`extend` stores the result.
"""

import contextlib
import errno
import os
import sys
import threading
import time
from collections.abc import Callable

from dsm import _native
from dsm.base import limits
from dsm.errors import ClosedError, DSMError, LimitError, Status, UsageError, WaitTimeoutError, error_for
from dsm.protocol.wire.calls import ACQUIRING, WAITING, Op
from dsm.worker.runtime import blocked, threads

#: A waiting thread returns to Python at least this often, because the kernel may have delivered a signal to
#: another thread.
_SLICE_NS = 100_000_000
_SLICES_PER_SECOND = 10**9 // _SLICE_NS
#: How long to wait before trying again when all slots are in use.
_RETRY_S = 0.001
#: How long to wait for the effect of a CANCEL before sending another one.
_CANCEL_NS = 20_000_000

#: How many threads of a process can wait in long calls at the same time.  The other slots are reserved for
#: page faults and for calls that let waiting threads continue, such as releasing a lock.
MAX_LONG_CALLS = limits.SLOTS_PER_WORKER * 3 // 4
#: Long calls that are in progress.
_long: set[_Call] = set()

#: Statuses that mean that the calling thread now owns the lock.
_GRANTED = (Status.OK, Status.OWNER_DIED)


class _Pins(threading.local):
    """For each thread, the pins that it holds with ``consistency="release"``.

    While a thread holds such a pin, it must not acquire anything.  The acquire would have to invalidate the
    pinned pages, so it would wait forever.
    """

    #: A default for a finalizer that interrupts `__init__`.
    held: set[object] = set()  # noqa: RUF012

    def __init__(self) -> None:
        self.held = set()


pins = _Pins()

#: The operation, object and operands of a call: op, object, a, b, c.
Request = tuple[int, int, int, int, int]
#: Returns an explanation of a status and result for one kind of call, or None to use the one in `_MEANING`.
Meaning = Callable[[int, int], str | None]

_MEANING = {
    Status.CLOSED: "{what}: it was destroyed, or this process has closed its node. Open or create it again",
    Status.NODE_LOST: "{what}: the manager of this node has ended. Start the program again, or call "
    "dsm.attach()",
    Status.PAGE_LOST: "{what}: it was lost with its node. Create it again",
    Status.PAGE_TIMEOUT: "{what}: a node did not answer in time. Nothing was lost, so try again",
    Status.LIMIT: "{what}: a limit was reached. Use fewer or larger pages (page_size=)",
    Status.NOT_OWNER: "{what}: this thread does not hold it. Release a lock in the thread that acquired it",
    Status.USAGE: "{what}: the manager rejected the arguments",
    Status.UNKNOWN_NAME: "{what}: it does not exist, or was destroyed",
    Status.TOO_LATE: "{what}: too late",
}


def ask(
    op: Op, number: int, a: int = 0, b: int = 0, c: int = 0, *, what: str, timeout: float | None = None,
    brief: bool = False, granted: Callable[[int], None] | None = None,
    undo: Callable[[int], Request | None] | None = None, meaning: Meaning | None = None,
    stop: Cancellation | None = None, begun: list[int] | None = None, periodic: PeriodicCheck | None = None,
    overdue: Callable[[], None] | None = None,
) -> int:  # fmt: skip
    """Send a call to the manager and wait for the answer.

    Parameters
    ----------
    op, number, a, b, c
        The operation, object and operands, as defined in `dsm.protocol.wire.calls`.
    what
        A description of the action for error messages, such as ``acquiring lock 'best'``.
    timeout
        How many seconds to wait; None: no limit.
    brief
        True if the manager answers immediately.  An interrupted call is then not cancelled; it waits for the
        answer.
    granted
        Called with the status if the manager grants the call.
    undo
        Called with the same status, in another thread, if the call was granted but the wait was interrupted.
        `granted` may already have been called.  Returns the request that undoes the call, or None to keep
        what was granted.
    meaning
        Explains statuses that have a special meaning for this call.
    stop
        Lets another thread end the wait, as if the timeout had expired.
    begun
        Contains the slot if C code has already posted the call.  If this function raises an exception and
        leaves the slot in the list, the caller must `abandon` the call.
    periodic
        Decides when the wait ends, instead of `timeout` and `stop`.
    overdue
        Called in the waiting thread after about each second without an answer.

    Returns
    -------
    int
        The 64-bit result that the manager sent.

    Raises
    ------
    WaitTimeoutError
        The timeout expired, and the call was withdrawn.
    DSMError
        The manager answered with an error.
    """
    if op in ACQUIRING:
        check_unpinned(what)
    if not brief:
        threads.check_may_wait()
    deadline = None if timeout is None else time.monotonic_ns() + int(timeout * 1e9)
    call = _Call((op, number, a, b, c), what, brief, overdue)
    try:
        if not brief:
            _long.add(call)
            if len(_long) > MAX_LONG_CALLS:
                raise LimitError(
                    f"{what}: {MAX_LONG_CALLS} threads of this process are already waiting, which is "
                    "the maximum. Reduce the number of waiting threads"
                )
        if begun:
            call.adopt(begun)
        else:
            call.begin()
        if periodic is not None:
            periodic.wait(call)
        elif not (call.wait(deadline) if stop is None else stop.wait(call, deadline)):
            _in_thread(call.withdraw)
        call.end()
        if granted is not None and call.answer is not None and call.answer[0] in _GRANTED:
            granted(call.answer[0])
    except BaseException:
        _in_thread(lambda: _undo(call, undo))
        raise
    finally:
        _long.discard(call)
    assert call.answer is not None
    status, result = call.answer
    if status == Status.OK:
        return result
    if status == Status.CANCELLED:
        raise WaitTimeoutError(f"{what}: timed out after {timeout} s")
    reason = meaning(status, result) if meaning is not None else None
    raise failure(status, what) if reason is None else error_for(status, f"{what}: {reason}")


def abandon(
    request: Request,
    begun: list[int],
    what: str,
    undo: Callable[[int], Request | None] | None,
    brief: bool = False,
) -> None:
    """Withdraw a call that C code has posted, and undo it if it was granted.  See `ask` for the arguments."""
    call = _Call(request, what, brief)
    call.adopt(begun)
    _in_thread(lambda: _undo(call, undo))


def may_acquire() -> bool:
    """Return whether the calling thread may wait for a lock; if not, `ask` explains why."""
    return not (pins.held or threads.this_thread.is_service)


def check_unpinned(what: str) -> None:
    """Raise `UsageError` if the calling thread holds a pin with ``consistency="release"``."""
    if pins.held:
        raise UsageError(
            f'{what}: this thread has pinned pages with consistency="release", so it must not wait '
            "for other workers' changes. Leave the `with node.pin(...)` block first"
        )


def post(op: Op, number: int, a: int = 0, b: int = 0, *, what: str) -> None:
    """Send a one-way call.  The manager handles it before any later calls from this thread."""
    try:
        while not _native.call_post(op, number, a, b):
            time.sleep(_RETRY_S)  # brief calls and faults soon free their slots
    except OSError as error:
        raise ClosedError(
            f"{what}: this process has closed its node. Call dsm.attach() ({error.strerror})"
        ) from None


def forget() -> None:
    """Forget the calls and pins of the parent's threads.  Call this in the child after a fork."""
    _long.clear()
    pins.held.clear()


def failure(status: int, what: str) -> DSMError:
    """Return the exception to raise for a call that ended with `status`."""
    known = Status(status) if status in set(Status) else Status.INTERNAL
    return error_for(
        status, _MEANING.get(known, "{what}: ended with status " + str(status)).format(what=what)
    )


class _Call:
    """One call to the manager, and the slot that it uses."""

    def __init__(
        self, request: Request, what: str, brief: bool, overdue: Callable[[], None] | None = None
    ) -> None:
        self.request = request
        self.what = what
        self.brief = brief
        self._overdue, self._slices = overdue, 0
        #: Contains the slot while this call owns one; otherwise empty.
        self.slots: list[int] = []
        #: The status and the result; None until the manager has answered.
        self.answer: tuple[int, int] | None = None
        #: Held by the thread that is withdrawing the call.  That thread continues even if the thread waiting
        #: for it is interrupted.
        self._withdrawal = threading.Lock()

    def begin(self) -> None:
        """Post the request and store its slot, in a single step that cannot be interrupted."""
        while True:
            self.slots.extend(map(_native.lib.dsm_call_begin, *zip(self.request, strict=True)))
            if self.slots[0] >= 0:
                return
            code = -self.slots.pop()
            if code == errno.EAGAIN:  # brief calls and faults soon free their slots
                time.sleep(_RETRY_S)
            elif code != errno.EINTR:
                raise ClosedError(
                    f"{self.what}: this process has closed its node. Call dsm.attach() ({os.strerror(code)})"
                )

    def adopt(self, begun: list[int]) -> None:
        """Take the slot out of `begun`, in a single step that cannot be interrupted."""
        self.slots.extend(map(begun.pop, (0,)))

    def wait(self, deadline: int | None) -> bool:
        """Wait for the answer; return False if there is none by `deadline`."""
        since = 0.0
        while self.answer is None:
            left = _SLICE_NS if deadline is None else min(_SLICE_NS, deadline - time.monotonic_ns())
            self.answer = _native.call_wait(self.slots[0], max(0, left))
            if self.answer is None and self._overdue:
                self._slices += 1
                if not self._slices % _SLICES_PER_SECOND:
                    self._overdue()
            if self.answer is None and deadline is not None and time.monotonic_ns() >= deadline:
                return False
            if self.answer is None and deadline is None and self.request[0] in WAITING:
                since = since or time.monotonic()
                blocked.still_waiting(since)
        return True

    def end(self) -> None:
        """Free the slot and forget it, in a single step that cannot be interrupted."""
        if self.slots:
            any(map(_native.lib.dsm_call_end, map(self.slots.pop, (0,))))

    def withdraw(self) -> None:
        """Cancel the call, or just wait for it if it is a brief call; `answer` then holds the outcome."""
        self._overdue = None
        with self._withdrawal:
            if not self.slots or self.slots[0] < 0:
                return
            if not self.brief and not self.wait(0):
                self.cancel()
            self.wait(None)
            self.end()

    def cancel(self) -> None:
        """Ask the manager to cancel the call.  Do not free the call's slot until this method returns.

        The manager reads slots in the order of their numbers.  It can therefore see a CANCEL before the call
        itself, in which case it ignores the CANCEL.  So this method repeats CANCEL until the call is
        answered; duplicates have no effect.
        """
        request = (Op.CANCEL, self.request[1], self.slots[0] % limits.SLOTS_PER_WORKER, 0, 0)
        with contextlib.suppress(ClosedError):  # closing the node has already ended every call
            while True:
                cancel = _Call(request, f"withdrawing {self.what}", True)
                cancel.begin()
                cancel.wait(None)
                cancel.end()
                if _native.call_wait(self.slots[0], _CANCEL_NS) is not None:
                    return


class Cancellation:
    """Lets one thread cancel a call that another thread is waiting for."""

    def __init__(self) -> None:
        #: Held while the call is being cancelled, so that its slot is not reused meanwhile.
        self._lock = threading.Lock()
        self._cancelled = False
        self._call: _Call | None = None
        self._ended = False

    @property
    def answered(self) -> bool:
        """Whether the manager has answered, even if the waiting thread has not noticed yet."""
        slots = self._call.slots[:] if self._call is not None else []
        # Read `_ended` last: once it is true, the slot may belong to another call.
        return any(_native.call_wait(slot, 0) is not None for slot in slots) or self._ended

    def wait(self, call: _Call, deadline: int | None) -> bool:
        """Wait for the answer; return False if the caller has to withdraw the call."""
        try:
            with self._lock:
                if self._cancelled:
                    return False
                self._call = call
            return call.wait(deadline)
        finally:
            with self._lock:
                self._ended = True

    def cancel(self) -> None:
        """Cancel the wait.  If it has not begun yet, it is cancelled as soon as it begins."""
        with self._lock:
            self._cancelled = True
            if self._call is not None and not self.answered:
                self._call.cancel()


class PeriodicCheck:
    """Calls `check` in the waiting thread every `period_s` seconds.  An exception from it ends the wait."""

    def __init__(self, check: Callable[[], None], period_s: float) -> None:
        self._check = check
        self._period_ns = int(period_s * 1e9)

    def wait(self, call: _Call) -> None:
        """Wait for the answer."""
        while not call.wait(time.monotonic_ns() + self._period_ns):
            self._check()


def _undo(call: _Call, undo: Callable[[int], Request | None] | None) -> None:
    call.withdraw()
    if undo is not None and call.answer is not None and call.answer[0] in _GRANTED:
        request = undo(call.answer[0])
        if request is not None:
            op, number, a, b, c = request
            ask(Op(op), number, a, b, c, what=f"undoing {call.what}", brief=True)


def _in_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a new thread, which continues if the caller is interrupted; return the result."""
    if sys.is_finalizing():  # no thread can start
        return work()
    outcome: list[T] = []
    failed: list[BaseException] = []

    ended = threading.Lock()
    ended.acquire()

    def run() -> None:
        threads.become_service_thread()
        try:
            outcome.append(work())
        except BaseException as error:
            failed.append(error)
        finally:
            ended.release()

    try:
        threading.Thread(target=run, name="dsm-withdraw").start()
    except RuntimeError:  # the interpreter is shutting down
        return work()
    ended.acquire()  # `join` would hold a lock in `threading` that a signal handler may need
    if failed:
        raise failed[0]
    return outcome[0]
