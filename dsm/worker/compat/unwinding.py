"""Tells whether Python frees an object because an exception is leaving its loop or function.

Python hides that exception from ``__del__`` and from generators, but not from the destructor of a capsule.

A comprehension or generator expression keeps its iterator in a variable, which a traceback keeps alive.
Python then frees the iterator later, without an exception.  After a normal end, it does so in the instruction
that has run the expression.
"""

from __future__ import annotations

import ctypes
import opcode
import sys
from collections.abc import Callable
from types import FrameType

from dsm._native import ffi, lib
from dsm.worker.compat import c_api

_FOR_ITER = opcode.opmap["FOR_ITER"]
_new_capsule = c_api.function("PyCapsule_New", ctypes.py_object, *[ctypes.c_void_p] * 3)
_DESTRUCTOR = int(ffi.cast("uintptr_t", ffi.addressof(lib, "dsm_capsule_freed")))


class Consumer:
    """The code that iterates over a watched object."""

    def __init__(self) -> None:
        #: The instruction that runs it, if it is a comprehension or generator expression.
        self._instruction: tuple[int, int] | None = None

    def begins(self, frame: FrameType) -> None:
        """Take the frame that has asked for the first item."""
        outer = frame.f_back
        # A loop, which from Python 3.14 on includes `any`, frees a generator in another instruction.
        if ".0" in frame.f_code.co_varnames and outer and outer.f_code.co_code[outer.f_lasti] != _FOR_ITER:
            self._instruction = _instruction_of(outer)

    def has_failed(self, frame: FrameType | None) -> bool:
        """Return whether a traceback has kept the object alive until `frame` has freed it."""
        return self._instruction not in (None, _instruction_of(frame))


def _instruction_of(frame: FrameType | None) -> tuple[int, int]:
    return id(frame), frame.f_lasti if frame else 0


def watch(on_freed: Callable[[BaseException | None], None], consumer: Consumer) -> object:
    """Return an object that calls `on_freed` when it is freed, with the exception that has caused this.

    If that call raises an error, the thread gets it at its next call or loop iteration.
    """

    def call(cause: BaseException | None) -> type | None:
        if isinstance(cause, GeneratorExit):
            cause = None
        elif cause is None and consumer.has_failed(sys._getframe().f_back):
            cause = Exception("an error inside a comprehension or generator expression")
        try:
            on_freed(cause)
        except BaseException as error:
            return _raising(error) if cause is None else None
        return None

    return _new_capsule(int(ffi.cast("uintptr_t", c_api.keep(call))), None, _DESTRUCTOR)


def _raising(error: BaseException) -> type:
    """Python can only make a class pending.  Calling this one returns `error`."""
    return type(type(error).__name__, (type(error),), {"__new__": lambda *_: error})
