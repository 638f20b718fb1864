"""Locks, readers-writer locks and conditions: objects that belong to the thread or task that acquired them.

This module records which locks each owner in this process holds.  If a process dies while it holds a lock,
the next owner gets the lock together with `OwnerDiedError`.  The new owner should repair the data and then
call `consistent`.
"""

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Container
from enum import Enum
from itertools import starmap
from typing import Any, ClassVar, SupportsIndex

from dsm import _native
from dsm.base import arguments
from dsm.base.public import public
from dsm.base.units import Duration
from dsm.errors import (
    ClosedError,
    DSMError,
    LimitError,
    NodeLostError,
    NotOwnerError,
    OwnerDiedError,
    PageLostError,
    PageTimeoutError,
    Status,
    UsageError,
    WaitTimeoutError,
)
from dsm.protocol.wire.calls import NOTIFY_ALL, Op, notify_word
from dsm.worker.compat.cleanup import always_runs, runs_after_failed_access
from dsm.worker.runtime import calls
from dsm.worker.synchronization import owners
from dsm.worker.synchronization.handle import SyncHandle
from dsm.worker.synchronization.table import ObjectTable, OpenObject

#: After these errors, the lock of a condition cannot be acquired again.
_LOCK_LOST = (ClosedError, NodeLostError, PageLostError, NotOwnerError)
#: How long a thread competes for a lock's cell before it joins the manager's queue.
_NATIVE_WAIT_NS = 1_000_000
# Looked up once, because these lookups take about as long as the calls.
_c_acquire, _c_release = _native.lib.dsm_lock_acquire, _native.lib.dsm_lock_release
_ACQUIRE = Op.LOCK_ACQUIRE


class LockHold(Enum):
    """The mode in which a thread holds a lock."""

    #: Exclusively.
    NORMAL = 0
    #: Exclusively, after `OwnerDiedError`: the data may be half written.
    INCONSISTENT = 1
    #: Exclusively, after `consistent`: the thread may acquire the lock once more.
    REPAIRED = 2
    #: For reading, with other threads.
    SHARED = 3


_NORMAL = LockHold.NORMAL


class HeldLocks:
    """The locks held in this process, as a map from (object number, owner token) to `LockHold`."""

    def __init__(self) -> None:
        self.holds: dict[tuple[int, int], LockHold] = {}
        #: Keys whose release was interrupted, so that a duplicate may be on its way to the manager.  Their
        #: next acquire must follow it there (ordering rule 47).
        self.interrupted: set[tuple[int, int]] = set()

    def clear(self) -> None:
        """Forget all held locks, because the node was closed or this process is a newly forked child."""
        self.holds.clear()
        self.interrupted.clear()

    def of(self, number: int, token: int) -> LockHold | None:
        """Return the mode in which a thread holds a lock, or None if it does not hold the lock."""
        return self.holds.get((number, token))

    def find(self, number: int) -> tuple[int, LockHold] | None:
        """Return the owner token and `LockHold` of a lock that the caller may release; otherwise None.

        `asyncio.to_thread` and `asyncio.wait_for` acquire on behalf of a task that dsm cannot identify.  So
        once a task or call has ended, any caller may release the locks that it acquired.
        """
        for token in owners.own_tokens():
            hold = self.holds.get((number, token))
            if hold is not None:
                return token, hold
        for (held, token), hold in self.holds.copy().items():
            if held == number and owners.has_finished(token):
                return token, hold
        return None

    def caller_holds_any(self) -> bool:
        """Return whether there is a lock that the caller may release."""
        return any(self.find(number) for number, _ in self.holds.copy())

    def add(self, number: int, token: int, hold: LockHold) -> None:
        """Record that a thread holds a lock in the mode `hold`."""
        self.holds[number, token] = hold

    def restore(self, number: int, token: int, hold: LockHold) -> None:
        """Undo `remove`, unless another thread has acquired the lock exclusively since."""
        self.interrupted.add((number, token))
        if hold is LockHold.SHARED or all(number != held for held, _ in list(self.holds)):
            self.holds[number, token] = hold

    def remove(self, number: int, token: int) -> LockHold | None:
        """Record that a thread no longer holds a lock; return the previous `LockHold`, if any."""
        return self.holds.pop((number, token), None)


class RobustLock(SyncHandle):
    """The common base of `Lock` and `RWLock`.

    Parameters
    ----------
    cluster, opened
        The cluster's id and the lock.
    held
        The locks that this process holds.
    timeout
        Seconds that a ``with`` block waits; None waits indefinitely.
    """

    _release_op: ClassVar[Op]

    def __init__(self, cluster: str, opened: OpenObject, held: HeldLocks, timeout: float | None) -> None:
        super().__init__(cluster, opened)
        self._held = held
        self._timeout = timeout

    def _acquire(self, op: Op, timeout: Duration | None) -> bool:
        """Wait for the lock; return False on timeout."""
        seconds, token = arguments.check_timeout(timeout), owners.blocking_token()
        task = owners.running_task_token()
        if task is not None and self._resume(op, task):  # waiting would block the task that holds the lock
            return True
        return self._resume(op, token) or self._request(op, token, seconds)

    async def _acquire_async(self, op: Op, timeout: Duration | None) -> bool:
        seconds, token = arguments.check_timeout(timeout), owners.task_token()
        calls.check_unpinned(f"acquiring {self._what}")
        return self._resume(op, token) or await self._request_async(op, token, seconds)

    def _resume(self, op: Op, token: int) -> bool:
        """Return True if the owner is reacquiring after `consistent`; raise on any other nested acquire."""
        hold = self._held.of(self._number, token)
        if hold is LockHold.REPAIRED:
            self._held.add(self._number, token, LockHold.NORMAL)
            return True
        if hold is LockHold.INCONSISTENT:
            raise UsageError(
                f"cannot acquire {self._what}: this thread got it with OwnerDiedError. Repair the data "
                "and call consistent() first, or call release()"
            )
        if hold is not None:
            raise UsageError(f"cannot acquire {self._what}: {self._why_not_again(op, hold)}")
        return False

    def _why_not_again(self, op: Op, hold: LockHold) -> str:
        return "this thread already holds it, and a dsm lock is not reentrant. Release it first"

    async def _request_async(self, op: Op, token: int, seconds: float | None) -> bool:
        from dsm.worker.synchronization import coroutines

        def undo(_: bool) -> None:
            self._release(token)

        attempt = functools.partial(self._request, op, token)
        return await coroutines.wait_in_line(self._number, op, seconds, attempt, undo)

    def _request(
        self, op: Op, token: int, seconds: float | None, stop: calls.Cancellation | None = None
    ) -> bool:
        """Get the lock for the owner `token`; return False on timeout."""
        return self._ask(op, token, seconds, stop, [])

    def _undo(self, token: int, status: int) -> calls.Request:
        self._held.remove(self._number, token)
        return self._release_op, self._number, token, int(status == Status.OWNER_DIED), 0

    def _ask(
        self, op: Op, token: int, seconds: float | None, stop: calls.Cancellation | None, begun: list[int]
    ) -> bool:
        """Ask the manager for the lock, or finish the call in `begun`; return False on timeout."""
        undo = functools.partial(self._undo, token)
        try:
            calls.ask(
                op, self._number, token, what=f"acquiring {self._what}", timeout=seconds,
                granted=functools.partial(self._granted, op, token), undo=undo, meaning=self._explain,
                stop=stop, begun=begun,
            )  # fmt: skip
        except WaitTimeoutError:
            return False
        except OwnerDiedError:
            raise
        except BaseException:  # interrupted after the grant
            self._release(token)
            raise
        return True

    def _granted(self, op: Op, token: int, status: int) -> None:
        """Record that this thread holds the lock."""
        if _native.lib.dsm_worker_lost():  # this process may have lost the lock while it was stopped
            raise NodeLostError(
                f"cannot acquire {self._what}: the manager of this node is gone. Start the program again"
            )
        self._held.interrupted.discard((self._number, token))
        shared = LockHold.SHARED if op == Op.RW_READ else LockHold.NORMAL
        self._held.add(self._number, token, LockHold.INCONSISTENT if status == Status.OWNER_DIED else shared)

    def consistent(self) -> None:
        """Mark the data as repaired after `OwnerDiedError`.

        The thread still holds the lock.  It can release the lock, or acquire it once more (as a ``with``
        block does), which succeeds immediately.

        Raises
        ------
        NotOwnerError
            If this thread does not hold the lock.
        UsageError
            If this thread got the lock without `OwnerDiedError`, or has already called `consistent`.
        """
        found = self._held.find(self._number)
        if found is None:
            raise self._not_owner("call consistent() for", "Call it in the thread that got OwnerDiedError")
        token, hold = found
        if hold is not LockHold.INCONSISTENT:
            raise UsageError(
                f"cannot call consistent() for {self._what}: it is already consistent. Call it once, after "
                "OwnerDiedError"
            )
        self._held.add(self._number, token, LockHold.REPAIRED)

    @runs_after_failed_access
    def release(self) -> None:
        """Release the lock.

        If this thread got `OwnerDiedError` and has not called `consistent`, the next owner gets the same
        error.  With replicas, this returns once the backups have the release and all earlier writes.

        Raises
        ------
        NotOwnerError
            If this thread does not hold the lock.
        NodeLostError, PageLostError, PageTimeoutError
            With replicas, if the backups did not confirm the release.  This thread no longer holds the lock.
        """
        if self._release(owners.plain_token()):
            return
        while found := self._held.find(self._number):
            if self._release(found[0]):  # otherwise, another thread released it first
                return
        raise self._not_owner("release", "Release it in the thread or task that acquired it")

    def _release(self, token: int) -> bool:
        """Release the lock for the owner `token`; return False if that owner does not hold it."""
        hold = self._held.of(self._number, token)
        inconsistent = int(hold is LockHold.INCONSISTENT)
        if hold is None:
            return False
        confirmed: list[int] = []
        try:
            if self._held.remove(self._number, token) is None:
                return False
            request, what = (self._release_op, self._number, token, inconsistent), f"releasing {self._what}"
            if _awaits_unlocks():
                calls.ask(
                    *request, what=what, brief=True, undo=confirmed.append, meaning=self._explain_release
                )
            else:
                calls.post(*request, what=what)
        except NotOwnerError:  # an interrupted attempt has released it
            pass
        except (PageTimeoutError, *_LOCK_LOST):
            raise
        except BaseException:  # interrupted: if the release was sent, the home ignores a duplicate
            if not confirmed:
                self._held.restore(self._number, token, hold)
            raise
        return True

    def _explain_release(self, status: int, result: int) -> str | None:
        if status != Status.PAGE_TIMEOUT:
            return self._explain(status, result)
        return (
            "the backups did not confirm it in time (see `dsm status`). The release continues in the "
            "background, so do not repeat it"
        )

    def _not_owner(self, verb: str, advice: str) -> NotOwnerError:
        thread = threading.current_thread().name
        return NotOwnerError(f"cannot {verb} {self._what}: thread {thread!r} does not hold it. {advice}")

    def _exit(self, error: BaseException | None) -> None:
        """Release the lock after a ``with`` block, without masking `error` with a `NotOwnerError`."""
        if error is None or self._held.find(self._number) is not None:
            self.release()

    async def _exit_async(self, error: BaseException | None) -> None:
        """Like `_exit`, without blocking the event loop while the backups confirm the release."""
        from dsm.worker.synchronization import coroutines

        if _awaits_unlocks() and (found := self._held.find(self._number)):
            await coroutines.complete(functools.partial(self._release, found[0]))
        else:
            self._exit(error)


def _awaits_unlocks() -> bool:
    """Whether backups must confirm an unlock, or the race check must tell later writes from earlier ones."""
    return bool(_native.lib.dsm_worker_replicated() or _native.lib.dsm_worker_logs_writes())


@public
class Lock(RobustLock):
    """A cluster-wide mutual exclusion lock, owned by one thread at a time; `Node.lock` returns it.

    It is not reentrant: a thread that acquires it twice gets an error, not a deadlock.  Threads that have
    waited for a millisecond get it in turn (``records.c`` explains the order).

    It is robust: if the owner's process dies, the next waiter gets `OwnerDiedError` *and holds
    the lock*.  That thread checks and repairs the data, and calls `consistent`; then it releases the lock, or
    acquires it once more, which succeeds immediately.  If it releases the lock without calling `consistent`,
    the next owner gets `OwnerDiedError` as well.

    Examples
    --------
    >>> while True:  # doctest: +SKIP
    ...     try:
    ...         with lock:
    ...             step(shared)
    ...         break
    ...     except dsm.OwnerDiedError:
    ...         repair(shared)
    ...         lock.consistent()
    """

    _release_op = Op.LOCK_RELEASE

    def acquire(self, timeout: Duration | None = None) -> bool:
        """Wait for the lock.

        Parameters
        ----------
        timeout
            Seconds to wait; 0 tries once; None (default) waits indefinitely.

        Returns
        -------
        bool
            True if this thread holds the lock, False after the timeout.

        Raises
        ------
        OwnerDiedError
            If the process that held the lock died: the data may be half written.  This thread holds the lock,
            and must call `consistent` or `release`.
        PageLostError
            If the lock's home node has died.
        UsageError
            If this thread already holds the lock.
        """
        token, number = owners.plain_token(), self._opened.number
        if token and number and timeout is None and (number, token) not in self._held.holds:
            return self._request(_ACQUIRE, token, None)
        return self._acquire(_ACQUIRE, timeout)

    def _request(
        self, op: Op, token: int, seconds: float | None, stop: calls.Cancellation | None = None
    ) -> bool:
        """Try to get the lock in one call into C (``lock.c``); leave long waits and errors to `_ask`."""
        number, held = self._opened.number or self._number, self._held
        if (held.interrupted and (number, token) in held.interrupted) or not calls.may_acquire():
            return self._ask(op, token, seconds, stop, [])
        wait_ns = _NATIVE_WAIT_NS if seconds is None else int(min(_NATIVE_WAIT_NS, seconds * 1e9))
        outcome: list[int] = []
        try:
            outcome += starmap(_c_acquire, ((number, token, wait_ns),))  # cannot be interrupted halfway
            if outcome[0] == 0:
                held.holds[number, token] = _NORMAL
                return True
            return self._ask(op, token, seconds, stop, outcome if outcome[0] > 0 else [])
        except BaseException:
            if outcome == [0]:
                held.holds[number, token] = _NORMAL
                self._release(token)
            elif outcome and outcome[0] > 0:
                undo = functools.partial(self._undo, token)
                calls.abandon((op, number, token, 0, 0), outcome, f"acquiring {self._what}", undo)
            raise

    def _release(self, token: int) -> bool:
        number = self._opened.number
        key, holds = (number, token), self._held.holds
        if holds.get(key) is _NORMAL:
            try:
                if holds.pop(key, None) is None:
                    return False
                if _c_release(number, token):
                    return True
                holds[key] = _NORMAL
            except BaseException:
                self._held.restore(*key, _NORMAL)
                raise
        return super()._release(token)

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Like `acquire`, for coroutines: the task owns the lock.  A cancelled task does not acquire it."""
        return await self._acquire_async(Op.LOCK_ACQUIRE, timeout)

    def __enter__(self) -> Lock:
        return self if self.acquire(self._timeout) else self._entered(False)

    async def __aenter__(self) -> Lock:
        return self._entered(await self.acquire_async(self._timeout))

    def _entered(self, acquired: bool) -> Lock:
        if not acquired:
            raise WaitTimeoutError(
                f"cannot acquire {self._what}: it was not free within {self._timeout} s. `dsm status` shows "
                "its owner"
            )
        return self

    @always_runs
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._release(owners.plain_token()):
            self._exit(error)

    @always_runs
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._exit_async(error)

    def __repr__(self) -> str:
        return f"<dsm.Lock {self.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference(self._timeout)


@public
class RWLock(RobustLock):
    """A cluster-wide lock that allows many readers or one writer; `Node.rwlock` returns it.

    No thread starves: when a writer releases the lock, all waiting readers get it together, followed by the
    next writer.  A reader that arrives while a writer waits has to wait, too.  The lock is not reentrant, and
    a reader cannot become a writer without releasing it first, because two readers that tried to upgrade
    would deadlock.

    It is robust: if a writer's process dies, the next waiter gets `OwnerDiedError` and holds the
    lock *exclusively*, even if it asked to read.  That thread repairs the data and calls `consistent`; then
    it releases the lock, or acquires it once more for reading or writing (the lock stays exclusive until it
    is released).  A reader that dies has changed nothing, so no thread gets an error.

    Examples
    --------
    >>> with rw.read():  # doctest: +SKIP
    ...     total = table.sum()
    >>> with rw.write(timeout=5):  # doctest: +SKIP
    ...     table[row] = fresh
    """

    _release_op = Op.RW_RELEASE

    def acquire_read(self, timeout: Duration | None = None) -> bool:
        """Wait until no writer holds the lock or waits for it, and hold it for reading.

        Parameters
        ----------
        timeout
            Seconds to wait; 0 tries once; None (default) waits indefinitely.

        Returns
        -------
        bool
            True if this thread holds the lock, False after the timeout.

        Raises
        ------
        OwnerDiedError
            If the process that held the lock exclusively died.  This thread now holds it exclusively.
        PageLostError
            If the lock's home node has died.
        UsageError
            If this thread already holds the lock.
        """
        return self._acquire(Op.RW_READ, timeout)

    def acquire_write(self, timeout: Duration | None = None) -> bool:
        """Wait until the lock is free, and hold it exclusively.  See `acquire_read` for details."""
        return self._acquire(Op.RW_WRITE, timeout)

    async def acquire_read_async(self, timeout: Duration | None = None) -> bool:
        """Like `acquire_read`, for coroutines."""
        return await self._acquire_async(Op.RW_READ, timeout)

    async def acquire_write_async(self, timeout: Duration | None = None) -> bool:
        """Like `acquire_write`, for coroutines."""
        return await self._acquire_async(Op.RW_WRITE, timeout)

    def read(self, timeout: Duration | None = None) -> RWLockSection:
        """Return a context manager that holds the lock for reading, in ``with`` or ``async with``.

        It raises `WaitTimeoutError` if it cannot enter its block within `timeout` seconds.
        """
        return RWLockSection(self, Op.RW_READ, timeout, "for reading")

    def write(self, timeout: Duration | None = None) -> RWLockSection:
        """Return a context manager that holds the lock exclusively.  See `read` for details."""
        return RWLockSection(self, Op.RW_WRITE, timeout, "for writing")

    def _why_not_again(self, op: Op, hold: LockHold) -> str:
        if hold is LockHold.SHARED and op != Op.RW_READ:
            return (
                "this thread holds it for reading. Release it first, and read the data again afterwards: "
                "another thread may write in between"
            )
        mode = "for reading" if hold is LockHold.SHARED else "exclusively"
        return f"this thread already holds it {mode}, and a dsm rwlock is not reentrant. Release it first"

    def __repr__(self) -> str:
        return f"<dsm.RWLock {self.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference()


class RWLockSection:
    """The context manager that `RWLock.read` and `RWLock.write` return."""

    def __init__(self, lock: RWLock, op: Op, timeout: Duration | None, purpose: str) -> None:
        self._lock = lock
        self._op = op
        self._timeout = arguments.check_timeout(timeout)
        self._purpose = purpose

    def __enter__(self) -> RWLock:
        return self._entered(self._lock._acquire(self._op, self._timeout))

    async def __aenter__(self) -> RWLock:
        return self._entered(await self._lock._acquire_async(self._op, self._timeout))

    def _entered(self, acquired: bool) -> RWLock:
        if not acquired:
            raise WaitTimeoutError(
                f"cannot acquire {self._lock._what} {self._purpose}: it was not free within {self._timeout} "
                "s. `dsm status` shows its owners"
            )
        return self._lock

    @always_runs
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._lock._exit(error)

    @always_runs
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._lock._exit_async(error)


@public
class Condition(SyncHandle):
    """Lets threads on any node wait for a change to lock-protected data; `Node.condition` returns it.

    It works like `threading.Condition`.  A thread acquires the lock and checks the data; if the data is not
    ready, the thread calls `wait`.  A thread that changes the data calls `notify` while it holds the same
    lock.  `wait` releases the lock, and acquires it again before it returns.  Check the data again
    afterwards: other threads may have held the lock in between.

    Examples
    --------
    >>> with filled:  # doctest: +SKIP
    ...     filled.wait_for(lambda: count[0] > 0)
    ...     count[0] -= 1
    >>> with filled:  # doctest: +SKIP
    ...     count[0] += 1
    ...     filled.notify()
    """

    def __init__(self, cluster: str, opened: OpenObject, lock: Lock, own: bool) -> None:
        super().__init__(cluster, opened)
        self._lock = lock
        #: True if the lock was created for this condition.  Such a lock is left out of the condition's
        #: pickle.
        self._own = own

    @property
    def lock(self) -> Lock:
        """The condition's lock."""
        return self._lock

    def acquire(self, timeout: Duration | None = None) -> bool:
        """Acquire the lock, as `Lock.acquire` does."""
        return self._lock.acquire(timeout)

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire the lock, as `Lock.acquire_async` does."""
        return await self._lock.acquire_async(timeout)

    @runs_after_failed_access
    def release(self) -> None:
        """Release the lock, as `Lock.release` does."""
        self._lock.release()

    def consistent(self) -> None:
        """Mark the protected data as repaired, as `Lock.consistent` does."""
        self._lock.consistent()

    def wait(self, timeout: Duration | None = None) -> bool:
        """Release the lock, wait for a notification, and acquire the lock again.

        The thread reacquires the lock even if Ctrl-C or another exception interrupts the wait.
        If a notification arrives just as the wait is interrupted, it is passed on to another waiter.

        Parameters
        ----------
        timeout
            Seconds to wait for a notification; None (default) waits indefinitely.  The timeout does not apply
            to reacquiring the lock.

        Returns
        -------
        bool
            True if this thread was notified, False after the timeout.  It holds the lock either way.

        Raises
        ------
        OwnerDiedError
            If a process died while it held the lock: the data may be half written.  This thread holds the
            lock, and must call `consistent` or `release`.
        NotOwnerError
            If this thread does not hold the lock.
        UsageError
            If this thread got `OwnerDiedError` with the lock and has not called `consistent`.
        PageLostError, NodeLostError, ClosedError
            If the lock is lost.  This thread no longer holds it.
        """
        return self._wait(arguments.check_timeout(timeout), self._waiter())

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """Like `wait`, for coroutines.  A cancelled task also acquires the lock before it continues.

        When many tasks are waiting, this can return True without a notification.  Check the data again, or
        use `wait_for_async`.
        """
        from dsm.worker.synchronization import coroutines

        seconds, token, lock = arguments.check_timeout(timeout), self._waiter(), self._lock
        calls.check_unpinned(f"waiting for {self._what}")

        def pass_on(_: bool) -> None:
            if lock._held.of(lock._number, token) is not None:
                self._notify(1, token)

        async def reacquire() -> None:
            try:
                if lock._held.of(lock._number, token) is None:
                    await lock._request_async(Op.LOCK_ACQUIRE, token, None)
            except UsageError:  # as in `_reacquire`
                lock._held.add(lock._number, token, LockHold.NORMAL)

        attempt = functools.partial(self._request, token)
        try:
            woken = await coroutines.wait_for_notification(
                self._number, seconds, attempt, lock.release, pass_on
            )
        except (GeneratorExit, *_LOCK_LOST):
            raise
        except BaseException:
            with contextlib.suppress(OwnerDiedError):  # the next owner gets it when this task releases
                await coroutines.despite_cancellation(reacquire)
            raise
        await coroutines.despite_cancellation(reacquire)
        return woken

    def _waiter(self) -> int:
        """Check that the caller may wait, and return its owner token."""
        token, hold = self._check_held("wait for")
        if hold is LockHold.INCONSISTENT:
            raise UsageError(
                f"cannot wait for {self._what}: this thread got {self._lock._what} with OwnerDiedError. "
                "Repair the data and call consistent() first"
            )
        return token

    def _check_held(self, verb: str) -> tuple[int, LockHold]:
        """Return the caller's token and `LockHold`; raise `NotOwnerError` if it does not hold the lock."""
        hold = self._lock._held.find(self._lock._number)
        if hold is None:
            thread = threading.current_thread().name
            raise NotOwnerError(
                f"cannot {verb} {self._what}: thread {thread!r} does not hold {self._lock._what}. Acquire "
                "it first"
            )
        return hold

    def _request(self, token: int, seconds: float | None, stop: calls.Cancellation | None = None) -> bool:
        """Release the lock and wait; return True if notified (lock held), False on timeout (not held)."""
        lock = self._lock
        granted = functools.partial(lock._granted, Op.LOCK_ACQUIRE, token)
        try:
            lock._held.remove(lock._number, token)
            calls.ask(
                Op.CONDITION_WAIT, lock._number, token, self._number,
                what=f"waiting for {self._what}", timeout=seconds, granted=granted, undo=granted,
                meaning=self._explain, stop=stop,
            )  # fmt: skip
        except WaitTimeoutError:
            return False
        except LimitError:  # the request was not sent
            lock._held.add(lock._number, token, LockHold.NORMAL)
            raise
        return True

    def _wait(self, seconds: float | None, token: int) -> bool:
        lock = self._lock
        try:
            if self._request(token, seconds):
                return True
        except (OwnerDiedError, LimitError, *_LOCK_LOST):
            raise
        except BaseException:  # interrupted, or the request was never sent
            with contextlib.suppress(OwnerDiedError):  # the next owner gets it when this thread releases
                if lock._held.of(lock._number, token) is None:
                    self._reacquire(token)
                else:
                    self._notify(1, token)  # this thread was notified, but does not return normally
            raise
        self._reacquire(token)
        return False

    def _reacquire(self, token: int) -> None:
        """Acquire the lock again; its home replies USAGE if the lock was never released."""
        lock = self._lock
        try:
            lock._request(Op.LOCK_ACQUIRE, token, None)
        except UsageError:
            lock._held.add(lock._number, token, LockHold.NORMAL)

    def wait_for[T](self, predicate: Callable[[], T], timeout: Duration | None = None) -> T:
        """Wait until `predicate()` is true.

        Parameters
        ----------
        predicate
            Called with the lock held: immediately, and after each notification.
        timeout
            Total number of seconds to wait; None (default) waits indefinitely.

        Returns
        -------
        object
            The last result of `predicate`; it is false if the timeout expired.

        Raises
        ------
        OwnerDiedError, NotOwnerError, UsageError, PageLostError, NodeLostError, ClosedError
            For the same reasons as in `wait`.
        """
        remaining = self._countdown(timeout)
        while not (result := predicate()) and (left := remaining()) != 0:
            self.wait(left)
        return result

    async def wait_for_async[T](self, predicate: Callable[[], T], timeout: Duration | None = None) -> T:
        """Like `wait_for`, for coroutines.  `predicate` is an ordinary function."""
        remaining = self._countdown(timeout)
        while not (result := predicate()) and (left := remaining()) != 0:
            await self.wait_async(left)
        return result

    def _countdown(self, timeout: Duration | None) -> Callable[[], float | None]:
        """Check that the caller holds the lock; return a function that computes the seconds left."""
        seconds, began = arguments.check_timeout(timeout), time.monotonic()
        self._check_held("wait for")
        return lambda: None if seconds is None else max(0, began + seconds - time.monotonic())

    def notify(self, n: SupportsIndex = 1) -> None:
        """Wake at most `n` waiting threads, in the order in which they began to wait.

        Each of them has to reacquire the lock, so none continues until this thread releases it.

        Raises
        ------
        NotOwnerError
            If this thread does not hold the lock.
        """
        self._notify(arguments.check_count(n, "n", 1, NOTIFY_ALL), self._check_held("notify")[0])

    def notify_all(self) -> None:
        """Wake all waiting threads.  See `notify` for details."""
        self._notify(NOTIFY_ALL, self._check_held("notify")[0])

    def _notify(self, count: int, token: int) -> None:
        calls.ask(
            Op.CONDITION_NOTIFY, self._lock._number, token,
            notify_word(self._number, count), what=f"notifying {self._what}",
            brief=True, meaning=self._explain,
        )  # fmt: skip

    def __enter__(self) -> Condition:
        self._lock.__enter__()
        return self

    async def __aenter__(self) -> Condition:
        await self._lock.__aenter__()
        return self

    @always_runs
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._lock._exit(error)

    @always_runs
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._lock._exit_async(error)

    def __repr__(self) -> str:
        return f"<dsm.Condition {self.name!r} of {self._lock!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reference(None if self._own else self._lock)


def release_own(
    cluster: str, objects: ObjectTable, held: HeldLocks, kept: Container[tuple[int, int]]
) -> list[str]:
    """Release the locks of the caller and of finished owners, and return their descriptions.

    `kept` has the keys in `HeldLocks.holds` of the locks that stay held.
    """
    released = []
    for number, token in list(held.holds):
        if (number, token) in kept or not (token == owners.thread_token() or owners.has_finished(token)):
            continue
        if opened := objects.by_number(number):
            lock = (RWLock if opened.info.kind == "rwlock" else Lock)(cluster, opened, held, None)
            released.append(lock._what)
            with contextlib.suppress(DSMError):  # its home may have died
                lock._release(token)
    return released
