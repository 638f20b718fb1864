"""Makes sure that a pending exception is raised before the call or function that caused it returns.

Python raises a pending exception at a *safe point*: the start or end of a call, or the end of a loop
iteration.  While an exception is pending, the shim's ``pending.c`` adds a safe point to every
return, and to the calls that lack one.  This module gives it the parts of the interpreter that it needs.

If the self-check of these parts fails, a function's exception may be raised in its caller.
"""

import ctypes
import opcode
import sys
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any

from dsm import _native
from dsm.worker.compat import c_api

#: The tool identifiers that `sys.monitoring` does not reserve for debuggers, profilers and the like.
_TOOLS = (3, 4)
#: The calling convention that the shim uses for `sys.monitoring.set_events`.
_METH_FASTCALL = 0x80


def _holding_lock(name: str, *signature: Any) -> Callable[..., Any]:
    """Return a function of the shim that keeps the interpreter's lock, which cffi would release."""
    address = _native.ffi.cast("uintptr_t", _native.ffi.addressof(_native.lib, name))
    return ctypes.PYFUNCTYPE(*signature)(int(address))


#: Makes the installed exception class pending in the thread with the given `Thread.ident`.
make_pending = _holding_lock("dsm_make_pending", ctypes.c_int, ctypes.c_ulong)
#: Makes the main thread call the installed `check` at its next safe point.
check_in_main_thread = _holding_lock("dsm_check_in_main_thread", None)
#: Removes the added safe points, unless a thread still has an error.
remove_if_unused = _holding_lock("dsm_errors_settle", None)
#: The callback for each instruction.  It is in C, because a Python function would make every instruction a
#: safe point, even where that leaves a lock held.
_raise_after_call = _holding_lock("dsm_raise_after_call", None, ctypes.py_object, ctypes.c_long)


def _raise_failed_access(*event: object) -> None:
    """Do nothing: the start of a function is a safe point."""


def can_watch_returns() -> bool:
    """Return whether the internals with which the shim adds safe points have the expected form."""
    function = sys.monitoring.set_events
    flags_of = c_api.function("PyCFunction_GetFlags", ctypes.c_int, ctypes.py_object)
    return isinstance(function, BuiltinFunctionType) and flags_of(function) == _METH_FASTCALL


def install(exception: type[BaseException], check: Callable[[], None]) -> None:
    """Enable the shim to make `exception` pending, or to call `check`."""
    objects = {"exception": c_api.keep(exception), "check": c_api.keep(check), **_register_tool()}
    _native.lib.dsm_error_hook(_native.ffi.new("struct dsm_error_objects *", objects))


def _register_tool() -> dict[str, Any]:
    """Register callbacks for returns and calls, and return the fields with which the shim turns them on."""
    monitoring: Any = sys.monitoring
    tool = next((each for each in _TOOLS if monitoring.get_tool(each) is None), None)
    if tool is None or not can_watch_returns():
        return {}
    monitoring.use_tool_id(tool, "dsm")
    returns = (monitoring.events.PY_RETURN, monitoring.events.PY_YIELD, monitoring.events.PY_UNWIND)
    callbacks: dict[int, Callable[..., None]] = dict.fromkeys(returns, _raise_failed_access)
    # For calls with keywords.  C_RETURN would be too late for a call that is already running.
    callbacks[monitoring.events.INSTRUCTION] = _raise_after_call
    for event, callback in callbacks.items():
        monitoring.register_callback(tool, event, callback)
    # A normal call would check the stack's depth, which fails on a signal handler's alternate stack.
    c_function = c_api.function("PyCFunction_GetFunction", ctypes.c_void_p, ctypes.py_object)
    return {
        "set_events": _native.ffi.cast("void *", c_function(monitoring.set_events)),
        "monitoring": c_api.keep(monitoring.set_events.__self__),
        "tool": c_api.keep(tool),
        "events": c_api.keep(sum(callbacks)),
        "no_events": c_api.keep(0),
        "safe_point": c_api.keep(_raise_failed_access),
        "keyword_call": opcode.opmap["CALL_KW"],
    }
