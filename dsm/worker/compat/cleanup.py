"""Lets a method release a lock even if an exception is pending when it is called.

Python raises the exception of a failed access, or of Ctrl-C, at the start of the next Python function.  After
the last statement in ``with lock:``, that function would be ``__exit__``, which would then never run.  So
such methods begin in C (``capsule.c``), which takes the exception first.
"""

import ctypes
import functools
import inspect
from collections.abc import Callable
from typing import Any, NoReturn, cast

from dsm._native import ffi, lib
from dsm.errors import DSMError
from dsm.worker.compat import c_api

_METH_VARARGS_AND_KEYWORDS = 3
_name = ffi.new("char[]", b"always_runs")
_definition = ffi.new("void *[4]", [_name, ffi.addressof(lib, "dsm_call_cleanup")])
_definition[2] = ffi.cast("void *", _METH_VARARGS_AND_KEYWORDS)
c_api.keep((_name, _definition))
_new_function = c_api.function(
    "PyCFunction_NewEx", ctypes.py_object, ctypes.c_void_p, ctypes.py_object, ctypes.c_void_p
)
_new_method = c_api.function("PyInstanceMethod_New", ctypes.py_object, ctypes.py_object)


def always_runs[F: Callable[..., Any]](method: F, despite: type[BaseException] = BaseException) -> F:
    """Decorate a method or coroutine, so that a pending exception is raised only after it has run."""

    def after_error(error: BaseException, arguments: tuple[Any, ...], keywords: dict[str, Any] | None) -> Any:
        if not isinstance(error, despite):
            raise error
        if method.__name__ in ("__exit__", "__aexit__"):  # the block has failed
            arguments = arguments[0], type(error), error, error.__traceback__
        run = functools.partial(method, *arguments, **keywords or {})
        return (_await_and_raise if inspect.iscoroutinefunction(method) else _run_and_raise)(run, error)

    function = _new_function(
        int(ffi.cast("uintptr_t", _definition)), (_safe_point, method, after_error), None
    )
    return cast(F, _new_method(functools.update_wrapper(functools.partial(function), method)))


def runs_after_failed_access[F: Callable[..., Any]](method: F) -> F:
    """Like `always_runs`, for a lock's `release`, which a program may repeat if Ctrl-C has interrupted it."""
    return always_runs(method, DSMError)


def _safe_point() -> None:
    """Do nothing: the start of a function raises a pending exception."""


def _run_and_raise(run: Callable[[], object], error: BaseException) -> NoReturn:
    try:
        run()
    finally:
        raise error


async def _await_and_raise(run: Callable[[], Any], error: BaseException) -> NoReturn:
    try:
        await run()
    finally:
        raise error
