"""Finds the operands of a ufunc that the program can never see again, such as ``a * b`` in ``a * b + c``.

The result may then overwrite one, as in numpy, which does so only for arrays that own their memory.
A reference count alone proves nothing: variables and C code lend their references without counting them.  So
the interpreter must be running this very operation, and its stack must own the only reference.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import sys
from types import FrameType
from typing import Any

import numpy as np

_WORD = 8
#: The words that point from an object to its type, and from a frame object to the interpreter's frame.
_TYPE, _FRAME = 1, 3
#: The words of that frame that point to its globals, back to its object, and past the top of its stack.
_GLOBALS, _OBJECT, _TOP = 3, 6, 8
#: Marks a reference that the stack does not own.
_BORROWED = 1
_OPERANDS = {"BINARY_OP": 2, "UNARY_NEGATIVE": 1, "UNARY_INVERT": 1}


def find(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> list[int]:
    """Return the positions of the temporary inputs.  Only ``receiver.__array_ufunc__`` may call this."""
    limits = _limits()
    counts = _counts(ufunc, inputs, receiver) if limits else {}
    return [at for at, count in counts.items() if count == limits[inputs[at] is receiver]]


def _counts(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> dict[int, int]:
    """Return the reference counts of the inputs that the program's stack owns."""
    frame = sys._getframe(2).f_back
    operands = _operands(frame, ufunc, inputs) if frame else []
    return {at: sys.getrefcount(inputs[at]) for at in range(len(inputs)) if id(inputs[at]) in operands}


def _word(address: int, index: int) -> int:
    return ctypes.c_size_t.from_address(address + index * _WORD).value


def _operands(frame: FrameType, ufunc: np.ufunc, inputs: tuple[Any, ...]) -> list[int]:
    """Return the references on top of a frame's stack, if its instruction is the call of this ufunc."""
    data = _word(id(frame), _FRAME)
    if (_word(data, _GLOBALS), _word(data, _OBJECT)) != (id(frame.f_globals), id(frame)):
        return []
    opcode, argument = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 2]
    name, top = dis.opname[opcode], _word(data, _TOP)
    count = _OPERANDS.get(name, 0)
    if name == "CALL" and _word(top, -argument - 2) & ~_BORROWED in (id(ufunc), id(abs)):
        count = argument
    references = [_word(top, at) for at in range(-count, 0)]
    others = {it & ~_BORROWED for it in references} - set(map(id, inputs))
    # numpy turns ``a ** 2`` into ``square(a)``.  Any other operand may belong to C code that calls the ufunc.
    return references if all(_word(it, _TYPE) in (id(int), id(float)) for it in others) else []


class _Probe(np.ndarray[Any, Any]):
    def __array_ufunc__(self, ufunc: np.ufunc, method: Any, *inputs: Any, **options: Any) -> Any:
        return _probe(ufunc, inputs, self)


def _probe(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> dict[int, int]:
    """This stands in for `find`, and holds as many references."""
    return _counts(ufunc, inputs, receiver)


@functools.cache
def _limits() -> dict[bool, int]:
    """Return the count of a temporary, by whether it is the receiver; none if this Python is different."""
    if sys.version_info >= (3, 16) or "t" in sys.abiflags:
        return {}
    named = _Probe(1)
    found: list[Any] = [_Probe(1) + _Probe(1), np.add(_Probe(1), _Probe(1)), -_Probe(1), named * 2]
    both = found[0]
    if both.keys() != {0, 1} or found[1:3] != [both, {0: both[0]}] or found[3].get(0) == both[0]:
        return {}
    return {True: both[0], False: both[1]}
