"""Tokens that identify the owners of locks: threads, asyncio tasks and calls of `asyncio.to_thread`.

Many tasks share one thread, and so do many calls that asyncio sends to its thread pool.  For a lock to
provide mutual exclusion between them, each needs its own token.  A token is never reused in a process.
"""

import concurrent.futures
import contextlib
import contextvars
import itertools
import sys
import threading
import weakref
from types import FrameType
from typing import Any

_numbers = itertools.count(1)


class TaskToken(int):
    """The token of a task, or of a call in asyncio's thread pool."""

    #: The task, or the future of the call.
    future: weakref.ref[Any]

    @property
    def finished(self) -> bool:
        """Whether the task or call has ended.  Other code must then release the locks that it acquired."""
        future = self.future()
        return future is None or bool(future.done())


class _ThreadIdentity(threading.local):
    def __init__(self) -> None:
        self.token = next(_numbers)
        #: False once it is known that the thread does not belong to a `ThreadPoolExecutor`.
        self.may_be_pooled = True


_thread = _ThreadIdentity()
#: Tokens of the current task or call and of the tasks that started it, innermost first.
_lineage: contextvars.ContextVar[tuple[TaskToken, ...]] = contextvars.ContextVar("dsm.owners", default=())


def thread_token() -> int:
    """Return the token of this thread."""
    return _thread.token


def plain_token() -> int:
    """Return the token of this thread if the caller is known to have no other token; otherwise 0."""
    return 0 if _thread.may_be_pooled or _lineage.get() else _thread.token


def task_token() -> int:
    """Return the token of the running task."""
    return _token_of(sys.modules["asyncio"].current_task())


def running_task_token() -> int | None:
    """Return the token of the task that is running in this thread; None outside a task."""
    if _lineage.get() and "asyncio" in sys.modules:
        with contextlib.suppress(RuntimeError):  # no event loop is running
            if sys.modules["asyncio"].current_task() is not None:
                return task_token()
    return None


def blocking_token() -> int:
    """Return the owner token to use when the caller acquires a lock with a blocking call."""
    call = _pool_call() if _thread.may_be_pooled else None
    return _thread.token if call is None else _token_of(call)


def own_tokens() -> tuple[int, ...]:
    """Return the caller's tokens: those of its task, the tasks that started that task, and its thread."""
    return (*_lineage.get(), _thread.token)


def has_finished(token: int) -> bool:
    """Return whether a token belongs to a task or call that has ended."""
    return isinstance(token, TaskToken) and token.finished


def _token_of(future: Any) -> TaskToken:
    lineage = _lineage.get()
    if lineage and lineage[0].future() is future:
        return lineage[0]
    token = TaskToken(next(_numbers))
    token.future = weakref.ref(future)
    _lineage.set((token, *(each for each in lineage if not each.finished)))
    return token


def knows_thread_pools() -> bool:
    """Return whether calls in asyncio's thread pool are recognized.  If not, their thread owns the locks."""
    with concurrent.futures.ThreadPoolExecutor(1, "asyncio") as pool:
        future = pool.submit(_pool_call)
        return future.result() is future


def _pool_call() -> Any:
    """Return the future of the call that this thread is running for asyncio, or None.

    Python has no function for this, so look at the work item at the bottom of the pool thread's stack.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and not (
        frame.f_code.co_name == "_worker" and frame.f_globals.get("__name__") == "concurrent.futures.thread"
    ):
        called, frame = frame, frame.f_back
    if frame is None:
        _thread.may_be_pooled = False
        return None
    if called.f_code.co_qualname != "_WorkItem.run":  # the pool's initializer
        return None
    item: Any = called.f_locals.get("self")
    try:
        function, future = item.task[0], item.future
    except AttributeError, LookupError, TypeError:  # see `knows_thread_pools`
        return None
    # `to_thread` submits partial(context.run, ...); `run_in_executor(None, ...)` is recognized by the
    # thread's name.
    context = getattr(getattr(function, "func", None), "__self__", None)
    if isinstance(context, contextvars.Context) or threading.current_thread().name.startswith("asyncio_"):
        return future
    return None
