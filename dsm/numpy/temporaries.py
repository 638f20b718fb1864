"""Finds the operands of a ufunc that the program can never see again, such as ``a * b`` in ``a * b + c``.

The result may then overwrite one, as in numpy, which does so only for arrays that own their memory.
A reference count alone proves nothing: variables and C code lend their references without counting them.  So
the interpreter must be running this very operation, and its stack must own the only reference.
"""

import ctypes
import dis
import functools
import sys
from types import FrameType
from typing import Any, NamedTuple

import numpy as np

from dsm.numpy import operators

_WORD = 8
#: The words that point from an object to its type, and from a frame object to the interpreter's frame.
_TYPE, _FRAME = 1, 3
#: The words of that frame that point to its globals, back to its object, and past the top of its stack.
_GLOBALS, _OBJECT, _TOP = 3, 6, 8
#: Marks a reference that the stack does not own.
_BORROWED = 1
_OPERANDS = {"BINARY_OP": 2, "UNARY_NEGATIVE": 1, "UNARY_INVERT": 1}


class _Count(NamedTuple):
    """The references to an input, and the circumstances that decide how many belong to the call itself."""

    is_operator: bool
    is_receiver: bool
    references: int


def find(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> list[int]:
    """Return the positions of the temporary inputs.  Only ``receiver.__array_ufunc__`` may call this."""
    limits = _limits()
    counts = _counts(ufunc, inputs, receiver) if limits else {}
    return [at for at, count in counts.items() if count in limits]


def _counts(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> dict[int, _Count]:
    """Count the references to the inputs that the program's stack owns."""
    frame = sys._getframe(2).f_back
    if is_operator := bool(frame and frame.f_code is operators.CODE):
        frame = frame and frame.f_back
    operands = _operands(frame, ufunc, inputs) if frame else []
    return {
        at: _Count(is_operator, inputs[at] is receiver, sys.getrefcount(inputs[at]))
        for at in range(len(inputs))
        if id(inputs[at]) in operands
    }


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


@operators.define
class _Probe(np.ndarray[Any, Any]):
    def __array_ufunc__(self, ufunc: np.ufunc, method: Any, *inputs: Any, **options: Any) -> Any:
        return _probe(ufunc, inputs, self)


def _probe(ufunc: np.ufunc, inputs: tuple[Any, ...], receiver: Any) -> dict[int, _Count]:
    """This stands in for `find`, and holds as many references."""
    return _counts(ufunc, inputs, receiver)


@functools.cache
def _limits() -> set[_Count]:
    """Return the counts of temporary inputs; none if this Python or numpy works in an unexpected way."""
    if sys.version_info >= (3, 16) or "t" in sys.abiflags:
        return set()
    new, named = functools.partial(_Probe, 1), _Probe(1)
    temporary: list[Any] = [new() + new(), 1 - new(), new() ** 2, np.add(new(), new()), -new(), abs(new())]
    borrowed: list[Any] = [named * 2, -named]
    limits = {count for counts in temporary for count in counts.values()}
    is_consistent = len(limits) == len({it[:2] for it in limits}) == 4
    return limits if is_consistent and limits.isdisjoint(it.get(0) for it in borrowed) else set()
