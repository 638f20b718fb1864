"""Raises the exception of a failed access, or an interrupt, again if Python has discarded it.

The failed operation may have stored poison, so the program must not continue unless it has seen the error.

* Python only prints the exceptions of finalizers, callbacks and generators that it closes, and C code can
  clear an exception.  A trace function then raises it in the calling function.
* If the exception ends a thread, the main thread gets it.
* The process exits with status 1 if asyncio or a thread pool only logs the exception, or if no function is
  left to raise it in, as after an `atexit` function.  If the exception stays in a future, the process does so
  when the program ends.

Each failed access installs the hooks if necessary, because the program may have replaced them.

A signal handler can run inside any finalizer, where Python would discard its exception and so lose Ctrl-C.
The same trace function raises such an interrupt.  The rest of the interrupted finalizer does not run.
"""

import contextlib
import dis
import functools
import inspect
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from dsm.errors import ClosedError, DSMError
from dsm.worker.compat import safepoints
from dsm.worker.compat.unread_futures import UnreadErrors
from dsm.worker.runtime.threads import this_thread

_NOTE = (
    "dsm: this error was discarded, and is raised again because its operation may have left invalid values"
)
#: These libraries log the exceptions that they cannot deliver.
_LOGGERS = (logging.getLogger("asyncio"), logging.getLogger("concurrent.futures"))
#: Instructions that use or drop the result of a call.
_USES = ("CALL", "STORE_", "POP_TOP")
#: How long the end of a program waits for daemon threads to handle their errors, and how often it looks.
_HANDLING_S, _POLL_S = 10.0, 0.01

#: The exception that each thread has yet to raise again, by `Thread.ident`.
_due: dict[int, BaseException] = {}
os.register_at_fork(after_in_child=_due.clear)


class _Hook(functools.partial[None]):
    """The type by which `_wrap` recognizes its own hooks."""


def _wrap(owner: object, name: str, hook: Callable[..., None]) -> None:
    previous = getattr(owner, name, None)
    if previous is not None and not isinstance(previous, _Hook):
        setattr(owner, name, _Hook(hook, previous))


def watch_interrupts() -> None:
    """From now on, raise an interrupt that ends a finalizer again in the calling function."""
    _wrap(sys, "unraisablehook", _on_unraisable)


def watch(error: BaseException) -> BaseException:
    """Mark and return the exception of a failed access, so that dsm notices if it is discarded."""
    vars(error)["_is_failed_access"] = True
    _wrap(sys, "unraisablehook", _on_unraisable)
    for logger in _LOGGERS:  # a filter would not run if the program has disabled the logger
        _wrap(logger, "error", _on_log)
        _wrap(logger, "critical", _on_log)
    _unread.watch_futures()
    DSMError.__del__ = _on_free  # type: ignore[attr-defined]
    return error


def take_due() -> BaseException | None:
    """Remove and return the exception that the calling thread has to raise again."""
    error = _due.pop(threading.get_ident(), None)
    if error is not None and _NOTE not in getattr(error, "__notes__", ()):
        error.add_note(_NOTE)
    return error


def exit_process(error: BaseException) -> NoReturn:
    """End the process immediately, because even its remaining exit functions could save invalid values."""
    try:
        for stream in sys.stdout, sys.stderr:
            with contextlib.suppress(Exception):
                stream.flush()
        message = (
            "dsm: exiting with status 1, because a memory access failed and its error was discarded: "
            f"{type(error).__name__}: {error}\n"
        )
        os.write(2, message.encode(errors="backslashreplace"))
    finally:
        os._exit(1)


# -- noticing --------------------------------------------------------------------------------------------


def _failed_access(error: BaseException | None) -> BaseException | None:
    """Return the marked exception among `error`, its causes and its members."""
    errors = [] if error is None else [error]
    for each in errors:
        if "_is_failed_access" in vars(each):
            return each
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        errors += (it for it in (*members, each.__cause__, each.__context__) if it and it not in errors)
    return None


def _failed_task(outcome: BaseException | None) -> BaseException | None:
    """Like `_failed_access`, but a program may abandon its tasks and close its node."""
    error = _failed_access(outcome)
    return None if isinstance(error, ClosedError) else error


_unread = UnreadErrors(_failed_task)
os.register_at_fork(after_in_child=_unread.reset)


def _being_handled() -> set[BaseException]:
    """Return the failed accesses for which other threads are in an `except` or `finally` clause."""
    current: dict[int, Any] = sys._current_exceptions()
    current.pop(threading.get_ident(), None)
    return set(filter(None, map(_failed_task, current.values())))


def check_at_end() -> None:
    """Exit if an error would vanish with a daemon thread or a future.  Call this when the program ends."""
    undecided, deadline = _being_handled(), time.monotonic() + _HANDLING_S
    try:
        while undecided and time.monotonic() < deadline:  # a thread that re-raises reaches `on_thread_end`
            time.sleep(_POLL_S)
            undecided &= _being_handled()
    finally:  # also after Ctrl-C, which Python would only print
        if error := next(iter(undecided), None) or _unread.first():
            exit_process(error)


def on_thread_end(uncaught: BaseException | None) -> None:
    """Handle the uncaught exception of the calling thread, which Python has printed."""
    error = None if isinstance(uncaught, SystemExit) else _failed_access(uncaught)
    # A program may close its node while its daemon threads are still running.
    if error and not (isinstance(error, ClosedError) and threading.current_thread().daemon):
        _raise_in_main_thread(error)


def _on_unraisable(previous: Callable[[Any], object], ignored: Any) -> None:
    defined: object = _failed_access
    if defined is None:  # Python clears the module during the shutdown
        previous(ignored)
        return
    error, caller = _failed_access(ignored.exc_value), _caller(sys._getframe())
    # A finalizer's unrelated exception has the one that the program is handling as its context.
    if error and error is not _failed_access(sys.exception()):
        try:
            previous(ignored)
        finally:
            _raise_in(caller, error)
    elif caller and _is_lost_interrupt(ignored):
        _raise_on_resuming(caller, ignored.exc_value)
    else:
        previous(ignored)


def _is_lost_interrupt(ignored: Any) -> bool:
    """Return whether a signal handler may have raised a discarded exception in order to end the program."""
    return (
        isinstance(ignored.exc_value, KeyboardInterrupt | SystemExit)
        and threading.get_ident() == threading.main_thread().ident
        # The process is ending already, and a child of `multiprocessing` must reach its `os._exit`.
        and "atexit callback" not in (ignored.err_msg or "")
        and not sys.is_finalizing()
    )


def _caller(hook: FrameType) -> FrameType | None:
    """Return the frame that Python has interrupted.  A program's hook may lie between two of ours."""
    frame: FrameType | None = hook
    while frame is not None:
        if frame.f_code is hook.f_code:
            hook = frame
        frame = frame.f_back
    return hook.f_back


def _on_log(log: Callable[..., None], *arguments: object, exc_info: Any = None, **options: object) -> None:
    log(*arguments, exc_info=exc_info, **options)
    logged = sys.exc_info() if exc_info is True else exc_info
    if isinstance(logged, tuple) and (error := _failed_access(logged[1])):
        exit_process(error)  # an event loop would only log it again


def _on_free(error: DSMError, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
    """Recognize an exception that has ended a function but never reached its caller, so C has cleared it."""
    if is_finalizing():  # Python may have cleared this module
        return
    trace, caller = error.__traceback__, sys._getframe().f_back
    if trace is None or caller is None or _failed_access(error) is not error:
        return
    last = trace.tb_frame
    is_task = last.f_code.co_flags & inspect.CO_COROUTINE
    if last.f_back is caller and last.f_lasti == trace.tb_lasti and not is_task:
        _raise_in(caller, error)


# -- raising ---------------------------------------------------------------------------------------------


def _raise_in_main_thread(error: BaseException) -> None:
    main = threading.main_thread()
    if main.ident is None or not main.is_alive():
        exit_process(error)
    if _due.setdefault(main.ident, error) is error:
        safepoints.check_in_main_thread()


def _raise_in(frame: FrameType | None, error: BaseException) -> None:
    """Raise the exception of a failed access in a frame of this thread, or else exit."""
    if frame is None or this_thread.is_service:
        exit_process(error)
    _due.setdefault(threading.get_ident(), error)
    _raise_on_resuming(frame)


def _raise_on_resuming(frame: FrameType, interrupt: BaseException | None = None) -> None:
    """Raise the due exception or `interrupt` when a frame continues.  A pending one could hit a finalizer."""
    interrupts = [interrupt] if interrupt else []
    instructions = list(dis.get_instructions(frame.f_code))
    uses = {each.offset for each in instructions if each.opname.startswith(_USES)}
    uses |= {each.offset for each in instructions if each.opname == "JUMP_BACKWARD"}
    # No handler covers the instruction for a `try` line, not even that of an enclosing statement.
    no_ops = {each.offset for each in instructions if each.opname == "NOP"}
    # A `with` statement returns to its first line to call `__exit__`, which must not be skipped.
    handlers = (each.positions for each in instructions if each.opname == "WITH_EXCEPT_START")
    exits = {at.lineno for at in handlers if at and at.lineno and at.lineno <= (frame.f_lineno or 0)}
    if interrupt:  # unlike a failed access, it can wait for the cleanup
        exits |= _finally_lines(instructions)

    def trace(frame: FrameType, event: str, value: object) -> Any:
        is_skipped = frame.f_lasti not in uses if event == "opcode" else frame.f_lasti in no_ops
        if (is_skipped or frame.f_lineno in exits) and event != "return":
            return trace
        frame.f_trace_opcodes = False
        if due := take_due():
            raise due  # this also ends the tracing
        if interrupts:
            raise interrupts.pop()  # a variable would form a cycle, which keeps the traceback's arrays
        sys.settrace(None)
        return None

    frame.f_trace, frame.f_trace_opcodes = trace, True
    sys.settrace(lambda *event: None)


def _finally_lines(instructions: list[dis.Instruction]) -> set[int]:
    """Return the lines that Python has compiled twice: for the normal path, and for a handler at the end."""
    lines = [each.line_number for each in instructions]
    first = next((at for at, each in enumerate(instructions) if each.opname == "PUSH_EXC_INFO"), 0)
    return set(filter(None, lines[:first])).intersection(lines[first:])
