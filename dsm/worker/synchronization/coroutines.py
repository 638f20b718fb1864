"""Lets asyncio tasks wait for synchronization objects without blocking their event loop.

A helper thread makes the blocking call for a task, and exits when the call returns.  A process has few slots
for calls (`calls.MAX_LONG_CALLS`), so most tasks wait inside the loop instead:

* Tasks waiting for the same operation on an object form a line, and only the first calls the manager.
* If there are more lines than helper threads, the remaining lines alternate, each waiting up to 50 ms at a
  time.
* If too many tasks are waiting for conditions, a new waiter becomes a *follower*: it wakes up together with
  the last task that is waiting at the condition's home.

Other modules import this one on first use, so that programs without coroutines do not load asyncio.
"""

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from weakref import WeakValueDictionary

from dsm.errors import DSMError
from dsm.protocol.wire.calls import Op
from dsm.system.processes.signal_mask import block_signals
from dsm.worker.runtime.calls import Cancellation

#: A blocking wait with a timeout in seconds; it returns False if it timed out or was cancelled.
Attempt = Callable[[float | None, Cancellation], bool]

#: Limits on the helper threads of each loop: for waits of any length, for short waits that alternate, for
#: calls that do not wait for other workers, and for waits on conditions.
LONG_WAITS, SHORT_WAITS, BRIEF_CALLS, CONDITION_WAITS = 48, 32, 8, 48
#: Length of a short wait in seconds.
_SHORT_WAIT_S = 0.05


class _TaskLine:
    """Tasks that are waiting for the same operation on the same object."""

    def __init__(self) -> None:
        #: Held by the task that is calling the manager.
        self.front = asyncio.Lock()
        #: The front task's call, and the sequence numbers of the latest call and the latest successful call.
        self.call = Cancellation()
        self.started = self.succeeded = 0


class _LoopWaits:
    """Tracks the waiting tasks of one event loop.  This object and its lines exist only while in use."""

    def __init__(self) -> None:
        self.long = asyncio.Semaphore(LONG_WAITS)
        self.short = asyncio.Semaphore(SHORT_WAITS)
        self.brief = asyncio.Semaphore(BRIEF_CALLS)
        self.lines: WeakValueDictionary[tuple[int, Op], _TaskLine] = WeakValueDictionary()
        #: Waits at the homes of conditions, oldest first: the condition's number, and an event that is set
        #: when the wait ends.
        self.at_home: list[tuple[int, asyncio.Event]] = []


_loops: WeakValueDictionary[asyncio.AbstractEventLoop, _LoopWaits] = WeakValueDictionary()


def _waits() -> _LoopWaits:
    loop = asyncio.get_running_loop()
    return _loops.get(loop) or _loops.setdefault(loop, _LoopWaits())


async def wait_in_line(
    number: int, op: Op, seconds: float | None, attempt: Attempt, undo: Callable[[bool], None] | None = None
) -> bool:
    """Wait for a lock, semaphore or event; return False after `seconds`.  See `in_thread` for `undo`."""
    waits = _waits()
    line = waits.lines.setdefault((number, op), _TaskLine())
    # One answer wakes all tasks that wait for an event, except those that arrive after the answer.
    first_valid = max(1, line.started + line.call.answered)

    async def run(room: asyncio.Semaphore, limit: float | None, stop: Cancellation) -> bool:
        async with room:
            return await in_thread(lambda: attempt(limit, stop), stop, undo)

    async def lead(room: asyncio.Semaphore, limit: float | None) -> bool:
        line.call = Cancellation()
        line.started += 1
        return await run(room, limit, line.call)

    async def queue() -> None:
        async with line.front:
            if op == Op.EVENT_WAIT and line.succeeded >= first_valid:
                return
            done = waits.long.locked() and await lead(waits.brief, 0)
            while not done:
                done = await (
                    lead(waits.short, _SHORT_WAIT_S) if waits.long.locked() else lead(waits.long, None)
                )
            line.succeeded = line.started

    # After a timeout, try once more: the object may have been free while the task was queued in this process.
    return (seconds != 0 and await _within(seconds, queue())) or await run(waits.brief, 0, Cancellation())


async def wait_for_notification(
    number: int, seconds: float | None, attempt: Attempt, release: Callable[[], None],
    undo: Callable[[bool], None],
) -> bool:  # fmt: skip
    """Wait for a condition, either at its home with `attempt`, or behind another task after `release`.

    The home notifies waiters in order of arrival, so a follower cannot miss a notification while the task
    ahead of it is still waiting.  When that task's wait ends, the follower wakes up and checks its data.
    """
    waits = _waits()
    ahead = [ended for condition, ended in waits.at_home if condition == number]
    if ahead and len(waits.at_home) >= CONDITION_WAITS:
        release()
        return await _within(seconds, ahead[-1].wait())
    stop, ended = Cancellation(), asyncio.Event()
    waits.at_home.append((number, ended))
    try:
        return await in_thread(lambda: attempt(seconds, stop), stop, undo)
    finally:
        waits.at_home.remove((number, ended))
        ended.set()


async def complete(work: Callable[[], object]) -> None:
    """Make a brief call in a helper thread, even if this task is cancelled."""
    waits, pending = _waits(), [work]

    async def once() -> None:
        async with waits.brief:
            if pending:
                await in_thread(pending.pop(), Cancellation())

    await despite_cancellation(once)


async def despite_cancellation(step: Callable[[], Awaitable[object]]) -> None:
    """Repeat `step` until it ends without being cancelled; then raise any cancellation that occurred."""
    cancelled = None
    try:
        while True:
            try:
                await step()
                return
            except asyncio.CancelledError as error:
                cancelled = error
    finally:
        if cancelled is not None:
            raise cancelled


async def in_thread[T](
    work: Callable[[], T], stop: Cancellation, undo: Callable[[bool], None] | None = None
) -> T:
    """Run `work` in a helper thread and return its result.

    If this task is cancelled, `stop` ends the work.  Before the task continues, a helper thread then calls
    `undo`.  The argument is True if `work` returned a true value despite the cancellation.
    """
    loop, pid = asyncio.get_running_loop(), os.getpid()
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:
            outcome.set_exception(error)

    def abandon() -> None:
        stop.cancel()
        succeeded = outcome.exception() is None and bool(outcome.result())
        if undo is not None:
            with contextlib.suppress(DSMError):  # the object or the node is gone
                undo(succeeded)

    try:
        await _start(run, loop).wait()
    except asyncio.CancelledError:
        await despite_cancellation(_start(abandon, loop).wait)
        raise
    except GeneratorExit:  # the task was dropped with its loop
        if os.getpid() == pid and not sys.is_finalizing():
            _start(abandon, loop)
        raise
    return outcome.result()


def _start(work: Callable[[], None], loop: asyncio.AbstractEventLoop) -> asyncio.Event:
    """Start a helper thread; return an event that is set when its work has ended."""
    ended = asyncio.Event()

    def run() -> None:
        block_signals()
        try:
            work()
        finally:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(ended.set)

    threading.Thread(target=run, name="dsm-await", daemon=True).start()
    return ended


async def _within(seconds: float | None, wait: Awaitable[object]) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await wait
    except TimeoutError as error:
        if isinstance(error, DSMError):
            raise
        return False
    return True
