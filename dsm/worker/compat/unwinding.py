"""Tells whether Python frees an iterator because the program has left its loop, or because of an exception.

Python hides that exception from ``__del__`` and from generators, but not from the destructor of a capsule.
Even that sees none if a generator wraps the iterator, or if a variable or a traceback keeps it until later.
So a loop counts as left on purpose only if one of its own frames frees the iterator, in one of the
instructions that do so after a normal end.
"""

import ctypes
import dis
import functools
import inspect
import opcode
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any

from dsm._native import ffi, lib
from dsm.worker.compat import c_api

#: ``break`` and ``return`` drop a loop's iterator with these instructions, which cannot fail.
_POPS = {opcode.opmap[it] for it in ("POP_TOP", "POP_ITER", "END_FOR")}
_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_new_capsule = c_api.function("PyCapsule_New", ctypes.py_object, *[ctypes.c_void_p] * 3)
_DESTRUCTOR = int(ffi.cast("uintptr_t", ffi.addressof(lib, "dsm_capsule_freed")))


class HiddenError(Exception):
    """Stands for an exception that may have ended a loop."""


class Consumer:
    """The code that iterates over a watched object."""

    def __init__(self) -> None:
        #: Identifies the frames from `frames_of`, without keeping them alive.
        self._frames: set[tuple[int, object]] = set()
        #: The last one's instruction, such as a call of `any`, if a normal end frees the object there.
        self._instruction: tuple[int, object, int] | None = None
        #: The generator that passes on the items with ``yield from``, if any.
        self._delegator: weakref.ref[Any] | None = None
        #: The id of an exception that was being handled before the loop.
        self._handled = id(None)

    def begins(self, frame: FrameType) -> None:
        """Take the frame that has asked for the first item."""
        *wrappers, outer = frames = list(frames_of(frame))
        self._frames = set(map(_identity, frames))
        # An expression's traceback keeps the object alive.  Any other generator would hide the exception.
        if not wrappers or _is_expression(wrappers[-1]):
            self._instruction = *_identity(outer), outer.f_lasti
        if frame.f_code.co_code[frame.f_lasti] == opcode.opmap["SEND"]:
            self._delegator = weakref.ref(frame.f_generator)
        self._handled = id(sys.exception())

    def is_closed_by_python(self) -> bool:
        """Return whether this call of ``close`` is the one that ``yield from`` makes for any reason."""
        if self._delegator is None or ((generator := self._delegator()) and not generator.gi_running):
            return False
        self._delegator = None
        return True

    def cause_of_close(self, frame: FrameType | None) -> BaseException | None:
        """Return the exception because of which `frame` calls ``close``, as in a ``finally`` clause."""
        cause = sys.exception()
        if isinstance(cause, GeneratorExit):
            return None if any(self.has_left(it) for it, _ in traceback.walk_stack(frame)) else HiddenError()
        return None if id(cause) == self._handled else cause

    def has_left(self, frame: FrameType | None) -> bool:
        """Return whether `frame` frees the object because the loop has ended without an exception."""
        return any(
            (*_identity(it), it.f_lasti) == self._instruction
            or (_identity(it) in self._frames and it.f_code.co_code[it.f_lasti] in _POPS)
            for it in frames_of(frame)
        )


def frames_of(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, up to the first that is neither a generator nor a comprehension."""
    while frame:
        yield frame
        frame = frame.f_back if frame.f_code.co_flags & _GENERATOR or _is_expression(frame) else None


@functools.lru_cache(64)
def called_name(code: CodeType, offset: int) -> object:
    """Return the last name in the callee of a call instruction, as ``b`` for ``a.b(c)``; otherwise None."""
    *earlier, call = (it for it in dis.get_instructions(code) if it.offset <= offset)
    if not call.opname.startswith("CALL") or (start := _start(call)) is None:
        return None
    loads = (it for it in reversed(earlier) if it.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR"))
    return next((it.argval for it in loads if _start(it) == start), None)


def _start(instruction: dis.Instruction) -> object:
    at = instruction.positions
    return None if at is None or at.col_offset is None else (at.lineno, at.col_offset)


def _is_expression(frame: FrameType) -> bool:
    return ".0" in frame.f_code.co_varnames


def _identity(frame: FrameType) -> tuple[int, object]:
    return id(frame), frame.f_code


def watch(on_freed: Callable[[BaseException | None], None], consumer: Consumer) -> object:
    """Return an object that calls `on_freed` when it is freed, with the exception that has caused this.

    If that call raises an error, the thread gets it at its next call or loop iteration.
    """

    def call(cause: BaseException | None) -> type | None:
        if cause is None or isinstance(cause, GeneratorExit):
            cause = None if consumer.has_left(sys._getframe().f_back) else HiddenError()
        try:
            on_freed(cause)
        except BaseException as error:
            return _raising(error) if cause is None else None
        return None

    return _new_capsule(int(ffi.cast("uintptr_t", c_api.keep(call))), None, _DESTRUCTOR)


def _raising(error: BaseException) -> type:
    """Python can only make a class pending.  Calling this one returns `error`."""
    return type(type(error).__name__, (type(error),), {"__new__": lambda *_: error})
