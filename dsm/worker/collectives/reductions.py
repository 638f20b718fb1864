"""The arithmetic of `Node.allreduce`."""

from __future__ import annotations

import functools
import math
import operator
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.base import arguments, masks, parsers
from dsm.errors import UsageError
from dsm.worker.collectives.encoding import is_shared
from dsm.worker.compat import numpy_allocator

#: Longer descriptions of calls and dtypes end with a checksum instead.
_TEXT_BYTES = 80


def _least(left: Any, right: Any) -> Any:
    return right if right < left or right != right else left  # a NaN wins, as in numpy


def _greatest(left: Any, right: Any) -> Any:
    return right if right > left or right != right else left


@functools.lru_cache
def describe(name: str, shape: tuple[int, ...]) -> str:
    """Return the `Contribution.call` of a reduction."""
    return _shortened(f"allreduce({f'an array of shape {shape}' if shape else 'a number'}, {name!a})")


def _shortened(text: str) -> str:
    data = text.encode()
    if len(data) <= _TEXT_BYTES:
        return text
    return f"{data[: _TEXT_BYTES - 12].decode(errors='ignore')}... {zlib.crc32(data):08x}"


class Reduction:
    """An `op` of `Node.allreduce`.  `for_numbers` replaces `ufunc` for Python's ints and floats."""

    def __init__(self, name: str, ufunc: np.ufunc, for_numbers: Callable[[Any, Any], Any]) -> None:
        self.name, self.ufunc, self.for_numbers = name, ufunc, for_numbers
        self.call_for_numbers = describe(name, ())


_NAMED = {
    each.name: each
    for each in (
        Reduction("sum", np.add, operator.add),
        Reduction("prod", np.multiply, operator.mul),
        Reduction("min", np.minimum, _least),
        Reduction("max", np.maximum, _greatest),
    )
}
_BY_UFUNC = {each.ufunc: each for each in _NAMED.values()}
#: With these, Python's integers do not overflow.
_EXACT: dict[np.ufunc, Callable[[Any, Any], Any]] = {
    np.bitwise_and: operator.and_,
    np.bitwise_or: operator.or_,
    np.bitwise_xor: operator.xor,
    np.gcd: math.gcd,
    np.lcm: math.lcm,
}


def reduction_for(op: object) -> Reduction:
    """Check the argument `op`."""
    if isinstance(op, str) and (named := _NAMED.get(op) or _NAMED.get(parsers.spelled(op, _NAMED))):
        return named
    if isinstance(op, np.ufunc) and (op.nin, op.nout, op.signature) == (2, 1, None):
        return _BY_UFUNC.get(op) or _BY_UFUNC.setdefault(op, Reduction(op.__name__, op, _EXACT.get(op, op)))
    raise UsageError(
        f'op is {arguments.short_repr(op)}. Pass "sum", "min", "max", "prod" or a binary ufunc such as '
        "np.logical_or"
    )


def operand_of(value: Any, reduction: Reduction) -> Any:
    """Return `value` as a private, C-contiguous array."""
    array = value
    if type(value) is not np.ndarray or not value.flags.c_contiguous or is_shared(value):
        if any(hasattr(value, name) for name in ("reindex", "unit", "units")):  # pandas, astropy, pint
            raise UsageError(
                f"cannot reduce a {type(value).__name__}: its labels or units may differ between ranks. Pass "
                "np.asarray(value), or use sum(node.allgather(value))"
            )
        with numpy_allocator.private():
            array = np.array(masks.unmasked_array(value, "reduce the value"), order="C")
    dtype = _operand_dtype(reduction, array.dtype)
    if dtype is not array.dtype and dtype != array.dtype:
        with numpy_allocator.private():
            array = array.astype(dtype)
    return array


@functools.lru_cache
def _operand_dtype(reduction: Reduction, dtype: np.dtype[Any]) -> np.dtype[Any]:
    if dtype.kind == "b" and reduction.ufunc in (np.add, np.multiply):
        return np.dtype(int)  # they count, as in `numpy.sum`
    try:
        if dtype.kind not in "SUT":  # "sum" would concatenate them
            reduction.ufunc(np.empty(0, dtype), np.empty(0, dtype))
            return dtype if dtype.isnative else dtype.newbyteorder("=")
    except TypeError:
        pass
    raise UsageError(
        f"cannot compute the {reduction.name} of values of dtype {dtype}. Convert them, or use allgather()"
    )


@functools.lru_cache
def tree_dtype(ufunc: np.ufunc, dtype: np.dtype[Any]) -> str | None:
    """Return the name of `dtype` if a schedule may reduce such arrays in its own order; otherwise None."""
    empty = np.empty((0, 2, 2), dtype)
    try:
        ufunc.reduce(empty, axis=(1, 2))  # numpy refuses this unless the ufunc is reorderable
    except (TypeError, ValueError):
        return None
    return _shortened(str(dtype)) if ufunc(empty, empty).dtype == dtype and not dtype.hasobject else None


def fold(reduction: Reduction, operands: list[Any]) -> Any:
    """Combine the operands from left to right."""
    result = operands[0]
    if len(operands) == 1 and (type(result) not in (int, float) or reduction.for_numbers is reduction.ufunc):
        only = np.asarray(result)
        empty = np.empty(0, only.dtype)
        return only.astype(reduction.ufunc(empty, empty).dtype)[()]
    for operand in operands[1:]:
        are_numbers = type(result) in (float, int) and type(operand) in (float, int)
        result = (reduction.for_numbers if are_numbers else reduction.ufunc)(result, operand)
    return result
