"""Synchronization objects without an owner: semaphores, events and atomics."""

import contextlib
import functools
import inspect
import sys
import threading
import traceback
from itertools import starmap
from types import FrameType
from typing import Any, SupportsIndex

from dsm import _native
from dsm.base import arguments
from dsm.base.public import public
from dsm.base.types import MAX_UNITS, SyncObject
from dsm.base.units import Duration
from dsm.errors import DSMError, UsageError, WaitTimeoutError
from dsm.protocol.wire.calls import WORD_MASK, Op, to_signed
from dsm.worker.compat.cleanup import always_runs
from dsm.worker.runtime import calls
from dsm.worker.synchronization.handle import DestroyableHandle, explain
from dsm.worker.synchronization.owners import task_token, thread_token
from dsm.worker.synchronization.table import OpenObject

# Looked up once, because these lookups take about as long as the calls.
_call_try = _native.lib.dsm_call_try
_ADD, _ACQUIRE_UNITS, _RELEASE_UNITS = Op.ATOMIC_ADD, Op.SEMAPHORE_ACQUIRE, Op.SEMAPHORE_RELEASE
#: A timeout starts after these C calls have waited for up to 10 ms, so timeouts below this skip them.
LONG_TIMEOUT_S = 1.0
#: `_call_try` returns an unfinished call up to `_LAST_CALL`, or a signed result plus `_RESULT_ZERO`.
_LAST_CALL, _RESULT_ZERO = 2**32 - 1, 2**63

#: By number: the bounded semaphores of which the main thread has acquired units, and how many are not
#: released yet.  A parallel call clears this when it begins.
units_taken: dict[int, tuple[Semaphore, int]] = {}
#: The exceptions that `postpone` has accepted, by the frame that must release its units first.
_postponed: dict[FrameType, BaseException] = {}


def _call_briefly(handle: Semaphore | Atomic, op: Op, a: int, b: int, c: int) -> int:
    """Make a call that waits for no other thread, entirely in C if possible; return its signed result."""
    outcome: list[int] = []
    try:
        if not calls.pins.held:
            outcome += starmap(_call_try, ((op, handle._opened.number, a, b, c),))  # cannot be interrupted
            if outcome[0] > _LAST_CALL:
                return outcome[0] - _RESULT_ZERO
        result = calls.ask(
            op, handle._number, a & WORD_MASK, b & WORD_MASK, c, what=handle._doing(op, b), brief=True,
            meaning=handle._explain, begun=_unfinished(outcome),
        )  # fmt: skip
        return to_signed(result)
    except BaseException:
        if _unfinished(outcome):
            calls.abandon((op, handle._number, a, b, c), outcome, handle._doing(op, b), None, brief=True)
        raise


def _unfinished(outcome: list[int]) -> list[int] | None:
    """Return the list with the outcome of `_call_try` if it contains a call that Python has to finish."""
    return outcome if outcome and 0 < outcome[0] <= _LAST_CALL else None


@public
class Semaphore(DestroyableHandle):
    """A cluster-wide semaphore from which threads acquire units; `Node.semaphore` returns it.

    Waiting threads get their units in order: a thread that wants many units is not overtaken by one that
    wants few.

    *Unbounded* (the default), like `threading.Semaphore`: units belong to no process, and any thread may
    release some, for example to signal that there is work.  If a process dies, the units that it acquired are
    lost, because dsm cannot know whether the process used them.

    *Bounded*, like `threading.BoundedSemaphore`: the number of units is fixed, and each acquired unit belongs
    to a process.  Only that process can release the unit.  When a process dies or exits, its units become
    free.  Use this to limit how many processes do something at the same time.
    """

    def __init__(self, cluster: str, opened: OpenObject, timeout: float | None) -> None:
        super().__init__(cluster, opened)
        self._timeout = timeout

    @property
    def bounded(self) -> bool:
        """Whether acquired units belong to the process that acquired them."""
        return self._info.bounded

    def acquire(self, n: SupportsIndex = 1, timeout: Duration | None = None) -> bool:
        """Acquire `n` units, all at the same time.

        Parameters
        ----------
        n
            Number of units.
        timeout
            Seconds to wait; 0 tries once; None (default) waits indefinitely.

        Returns
        -------
        bool
            True if the units were acquired; False if the timeout expired, in which case none were acquired.

        Raises
        ------
        UsageError
            If `n` is not a positive integer, or exceeds the size of a bounded semaphore.
        PageLostError
            If the semaphore's home node has died.
        """
        units, number = self._wanted(n), self._opened.number
        is_counted = self._opened.info.bounded and threading.current_thread() is threading.main_thread()
        acquired = self._request(units, thread_token(), arguments.check_timeout(timeout))
        if acquired and is_counted:  # Python could raise an interrupt at any further call
            units_taken[number] = self, units + (units_taken[number][1] if number in units_taken else 0)
        return acquired

    async def acquire_async(self, n: SupportsIndex = 1, timeout: Duration | None = None) -> bool:
        """Like `acquire`, for coroutines.  A task that is cancelled acquires no units."""
        from dsm.worker.synchronization import coroutines

        units, seconds = self._wanted(n), arguments.check_timeout(timeout)
        calls.check_unpinned(f"acquiring {self._what}")

        def undo(acquired: bool) -> None:
            if acquired:
                self._release(units)

        attempt = functools.partial(self._request, units, task_token())
        return await coroutines.wait_in_line(self._number, Op.SEMAPHORE_ACQUIRE, seconds, attempt, undo)

    def _wanted(self, n: SupportsIndex) -> int:
        units = arguments.check_count(n, "n", 1, MAX_UNITS)
        if self._opened.info.bounded and units > self._opened.info.value:
            raise UsageError(
                f"cannot acquire {units} units of {self._what}: it has only {self._info.value}. Ask for fewer"
            )
        return units

    def _request(
        self, units: int, token: int, seconds: float | None, stop: calls.Cancellation | None = None
    ) -> bool:
        """Try to get the units in one call into C; leave long waits and errors to `_ask`."""
        if (seconds is not None and seconds < LONG_TIMEOUT_S) or stop is not None or not calls.may_acquire():
            return self._ask(units, token, seconds, stop, None)
        request = _ACQUIRE_UNITS, self._opened.number, token, units, 0
        outcome: list[int] = []
        try:
            outcome += starmap(_call_try, (request,))  # cannot be interrupted halfway
            return outcome[0] == _RESULT_ZERO or self._ask(units, token, seconds, None, _unfinished(outcome))
        except BaseException:
            if outcome == [_RESULT_ZERO]:
                self._release(units)
            elif _unfinished(outcome):
                undo = _RELEASE_UNITS, self._number, token, units, 0
                calls.abandon(request, outcome, f"acquiring {self._what}", lambda _: undo)
            raise

    def _ask(
        self,
        units: int,
        token: int,
        seconds: float | None,
        stop: calls.Cancellation | None,
        begun: list[int] | None,
    ) -> bool:
        """Ask the manager for the units, or finish the call in `begun`; return False on timeout."""
        acquired: list[int] = []

        def undo(status: int) -> calls.Request:
            acquired.clear()
            return Op.SEMAPHORE_RELEASE, self._number, token, units, 0

        try:
            calls.ask(
                Op.SEMAPHORE_ACQUIRE, self._number, token, units, what=f"acquiring {self._what}",
                timeout=seconds, granted=acquired.append, undo=undo, meaning=self._explain, stop=stop,
                begun=begun,
            )  # fmt: skip
        except WaitTimeoutError:
            return False
        except BaseException:  # interrupted after the grant
            if acquired:
                self._release(units)
            raise
        return True

    @always_runs
    def release(self, n: SupportsIndex = 1) -> None:
        """Release `n` units; an unbounded semaphore may exceed its initial value.

        Raises
        ------
        NotOwnerError
            If the semaphore is bounded and this process holds fewer units.
        UsageError
            If `n` is not a positive integer, or an unbounded semaphore would have more than 2**63 - 1 units.
        """
        try:
            units, number = arguments.check_count(n, "n", 1, MAX_UNITS), self._opened.number
            if number in units_taken:
                left = units_taken[number][1] - units
                units_taken[number] = self, left
                if left <= 0:
                    del units_taken[number]
            self._release(units)
        finally:
            if _postponed:
                _raise_postponed()

    def _release(self, units: int) -> None:
        _call_briefly(self, _RELEASE_UNITS, thread_token(), units, 0)

    @always_runs
    async def release_async(self, n: SupportsIndex = 1) -> None:
        """Like `release`, for coroutines.  The units are released even if the task is cancelled meanwhile."""
        from dsm.worker.synchronization import coroutines

        await coroutines.complete(lambda: self.release(n))

    def _doing(self, op: Op, units: int) -> str:
        return f"releasing {units} of {self._what}"

    def __enter__(self) -> Semaphore:
        return self if self.acquire(1, self._timeout) else self._entered(False)  # see `acquire`

    async def __aenter__(self) -> Semaphore:
        return self._entered(await self.acquire_async(1, self._timeout))

    def _entered(self, acquired: bool) -> Semaphore:
        if not acquired:
            raise WaitTimeoutError(
                f"cannot acquire {self._what}: no unit was free within {self._timeout} s. Try again or "
                "raise timeout="
            )
        return self

    @always_runs
    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.release()

    @always_runs
    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.release_async()

    def __repr__(self) -> str:
        return f"<dsm.Semaphore {self.name!r}{', bounded' * self.bounded}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference(self._timeout)


_RELEASING = [inspect.unwrap(it).__code__ for it in (Semaphore.release, Semaphore.__exit__)]


def postpone(error: BaseException, stack: list[FrameType]) -> bool:
    """From a signal handler: if `stack` is releasing units, return True and raise `error` after the release.

    An unbounded semaphore's units have no owner, so dsm could not release them later.
    """
    frame = next((each for each in stack if each.f_code in _RELEASING), None)
    if frame:
        _postponed[frame] = error
    return frame is not None


def _raise_postponed() -> None:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame in _postponed:
            raise _postponed.pop(frame)


def return_units() -> list[str]:
    """Release `units_taken`, and return the descriptions of their semaphores."""
    released = []
    for semaphore, units in list(units_taken.values()):
        with contextlib.suppress(DSMError):  # it may have been destroyed
            semaphore.release(units)
            released.append(semaphore._what)
    return released


@public
class Event(DestroyableHandle):
    """A flag that threads on any node can wait for, like `threading.Event`; `Node.event` returns it.

    A thread that finds the event set sees everything that was written before `set`.  If the process that
    should set the event dies, the waiting threads keep waiting: pass a timeout to `wait` where that can
    happen.
    """

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return bool(self._call(Op.EVENT_IS_SET, "reading"))

    def set(self) -> None:
        """Set the event: all waiting threads continue, and `wait` returns immediately until it is cleared."""
        self._call(Op.EVENT_SET, "setting")

    def clear(self) -> None:
        """Clear the event: later calls of `wait` block until it is set again."""
        self._call(Op.EVENT_CLEAR, "clearing")

    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the event is set.

        Parameters
        ----------
        timeout
            Seconds to wait; 0 checks once; None (default) waits indefinitely.

        Returns
        -------
        bool
            True if the event was set, False after the timeout.

        Raises
        ------
        PageLostError
            If the event's home node has died.
        """
        return self._wait(thread_token(), arguments.check_timeout(timeout))

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """Like `wait`, for coroutines."""
        from dsm.worker.synchronization import coroutines

        calls.check_unpinned(f"waiting for {self._what}")
        seconds, attempt = arguments.check_timeout(timeout), functools.partial(self._wait, task_token())
        return await coroutines.wait_in_line(self._number, Op.EVENT_WAIT, seconds, attempt)

    def _wait(self, token: int, seconds: float | None, stop: calls.Cancellation | None = None) -> bool:
        try:
            calls.ask(
                Op.EVENT_WAIT, self._number, token, what=f"waiting for {self._what}", timeout=seconds,
                meaning=self._explain, stop=stop,
            )  # fmt: skip
        except WaitTimeoutError:
            return False
        return True

    def _call(self, op: Op, doing: str) -> int:
        what = f"{doing} {self._what}"
        return calls.ask(op, self._number, thread_token(), what=what, brief=True, meaning=self._explain)

    def __repr__(self) -> str:
        return f"<dsm.Event {self.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference()


@public
class Atomic(DestroyableHandle):
    """A cluster-wide signed 64-bit integer with atomic operations; `Node.atomic` returns it.

    Operations are linearizable: each takes effect at a single instant between its call and its return, and
    all processes see the same order.  Unless the handle is *relaxed*, they also order memory accesses: a
    thread that sees a change of the value sees everything that was written before that change.
    """

    def __init__(self, cluster: str, opened: OpenObject, relaxed: bool = False) -> None:
        super().__init__(cluster, opened)
        self._relaxed = bool(relaxed)

    @property
    def relaxed(self) -> bool:
        """True if operations on this handle impose no ordering on other memory accesses."""
        return self._relaxed

    def load(self) -> int:
        """Return the value."""
        return _call_briefly(self, Op.ATOMIC_LOAD, 0, 0, self._relaxed)

    def store(self, value: SupportsIndex) -> None:
        """Set the value."""
        _call_briefly(self, Op.ATOMIC_STORE, arguments.check_int64(value, "value"), 0, self._relaxed)

    def fetch_add(self, value: SupportsIndex = 1) -> int:
        """Add `value` and return the old value; the sum wraps around at 64 bits."""
        return _call_briefly(self, _ADD, arguments.check_int64(value, "value"), 0, self._relaxed)

    def exchange(self, value: SupportsIndex) -> int:
        """Set the value and return the old one."""
        return _call_briefly(
            self, Op.ATOMIC_EXCHANGE, arguments.check_int64(value, "value"), 0, self._relaxed
        )

    def compare_exchange(self, expected: SupportsIndex, desired: SupportsIndex) -> bool:
        """Set the value to `desired` if it is `expected`.

        Returns
        -------
        bool
            True if the value was `expected` and was replaced; False if it differed and was left unchanged
            (like C++'s ``compare_exchange_strong``).
        """
        a, b = arguments.check_int64(expected, "expected"), arguments.check_int64(desired, "desired")
        return _call_briefly(self, Op.ATOMIC_COMPARE_EXCHANGE, a, b, self._relaxed) == a

    def _doing(self, op: Op, b: int) -> str:
        return f"{op.name.lower().replace('_', ' ')} of {self.name!r}"

    def __repr__(self) -> str:
        return f"<dsm.Atomic {self.name!r}{', relaxed' * self._relaxed}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference(self._relaxed)


def acquire_memory(fence: SyncObject) -> None:
    """Make the writes that other nodes have released visible here (`Node.acquire`)."""
    what, meaning = "acquiring the cluster's memory", functools.partial(explain, fence)
    calls.ask(Op.ATOMIC_LOAD, fence.object, what=what, brief=True, meaning=meaning)


def release_memory(fence: SyncObject) -> None:
    """Publish the writes of this node (`Node.release`)."""
    what, meaning = "releasing this node's memory", functools.partial(explain, fence)
    calls.ask(Op.ATOMIC_STORE, fence.object, what=what, brief=True, meaning=meaning)
