"""The `op` of `Node.allreduce`, and its arithmetic on numbers, arrays and other objects."""

import functools
import math
import operator
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.base import arguments, parsers
from dsm.errors import UsageError

#: A longer name of an op ends with a checksum instead.
_NAME_BYTES = 60
#: Libraries raise these if they cannot combine two values.
UNSUPPORTED = (TypeError, ValueError, OverflowError, RuntimeError, AttributeError)
_NUMERIC = (float, int, np.ndarray, np.generic)


def _least(left: Any, right: Any) -> Any:
    return right if right < left or right != right else left  # a NaN wins, as in numpy


def _greatest(left: Any, right: Any) -> Any:
    return right if right > left or right != right else left


class Reduction:
    """An `op`.  `function` combines Python's own objects; without a `ufunc`, it combines whole values."""

    def __init__(self, name: str, ufunc: Any, function: Callable[[Any, Any], Any]) -> None:
        self.name, self.ufunc, self.function = name, ufunc, function
        shown = ascii(name)
        if len(shown) > _NAME_BYTES:
            shown = f"{shown[: _NAME_BYTES - 12]}... {zlib.crc32(shown.encode()):08x}"
        #: See `Contribution.call`.
        self.call = f"allreduce(op={shown})" if ufunc else f"allreduce(function {shown})"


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
#: As functions of two values, these would take the second one for an axis or a start.
_ALIASES: list[tuple[object, str]] = [
    *((function, "sum") for function in (sum, np.sum)),
    *((function, "prod") for function in (math.prod, np.prod)),
    *((function, "min") for function in (np.min, np.amin)),
    *((function, "max") for function in (np.max, np.amax)),
]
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
    if isinstance(op, str):
        if named := _NAMED.get(op) or _NAMED.get(parsers.spelled(op, _NAMED)):
            return named
    elif isinstance(op, np.ufunc) and op.signature is None:
        if (op.nin, op.nout) == (2, 1):
            return _BY_UFUNC.get(op) or _BY_UFUNC.setdefault(
                op, Reduction(op.__name__, op, _EXACT.get(op, op))
            )
    elif callable(op):
        for name in (name for function, name in _ALIASES if op is function):
            return _NAMED[name]
        return Reduction(str(getattr(op, "__name__", type(op).__name__)), None, op)
    raise UsageError(
        f'op is {arguments.short_repr(op)}. Pass "sum", "min", "max", "prod", a binary ufunc or a function '
        "of two values"
    )


@functools.lru_cache
def operand_dtype(reduction: Reduction, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the dtype in which arrays of `dtype` are reduced."""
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
def is_reorderable(ufunc: np.ufunc, dtype: np.dtype[Any]) -> bool:
    """Return whether a schedule may reduce such arrays in its own order, and in place."""
    empty = np.empty((0, 2, 2), dtype)
    try:
        ufunc.reduce(empty, axis=(1, 2))  # numpy refuses this unless the ufunc is reorderable
    except TypeError, ValueError:
        return False
    return bool(ufunc(empty, empty).dtype == dtype and not dtype.hasobject)


def widened(reduction: Reduction, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the dtype in which `numpy.sum` or `numpy.prod` would accumulate, if that is the op."""
    is_narrow = dtype.kind in "biu" and dtype.itemsize < 8 and reduction.ufunc in (np.add, np.multiply)
    return np.dtype("u8" if dtype.kind == "u" else "i8") if is_narrow else dtype


def _without_overflow(reduction: Reduction, operands: list[Any]) -> list[Any]:
    """Widen the narrow integers in arrays, and in objects such as masked arrays and frames."""
    dtypes = [it.dtype for it in operands if isinstance(getattr(it, "dtype", None), np.dtype)]
    common = np.result_type(*dtypes) if dtypes and all(it.kind in "biufc" for it in dtypes) else None

    def wider(dtype: Any) -> Any:
        plain = getattr(dtype, "numpy_dtype", dtype)  # of a nullable column
        if not isinstance(plain, np.dtype) or (wide := widened(reduction, plain)) == plain:
            return None
        if plain is not dtype:
            return "UInt64" if wide.kind == "u" else "Int64"
        return wide if common is None else widened(reduction, common)

    def convert(operand: Any) -> Any:
        if hasattr(getattr(operand, "dtypes", None), "items"):  # a frame or a dataset
            columns = {name: dtype for name, it in operand.dtypes.items() if (dtype := wider(it)) is not None}
            if hasattr(operand, "data_vars"):
                return operand.assign({name: operand[name].astype(it) for name, it in columns.items()})
            return operand.astype(columns) if columns else operand
        dtype = wider(getattr(operand, "dtype", None))
        return operand.astype(dtype) if dtype is not None and hasattr(operand, "astype") else operand

    return list(map(convert, operands))


def _may_overflow(operand: Any) -> bool:
    kind = type(operand)
    return kind not in (float, int, np.float64, np.int64) and (
        kind is not np.ndarray or operand.dtype.kind != "f"
    )


def fold(reduction: Reduction, operands: list[Any]) -> Any:
    """Combine the operands from left to right."""
    try:
        if reduction.ufunc in (np.add, np.multiply) and any(map(_may_overflow, operands)):
            operands = _without_overflow(reduction, operands)
        result = operands[0]
        if len(operands) == 1:
            return _alone(reduction, result)
        for operand in operands[1:]:
            are_numbers = type(result) in (float, int) and type(operand) in (float, int)
            function = reduction.function if are_numbers else _function_for(reduction, result, operand)
            result = function(result, operand)
    except UNSUPPORTED as error:
        kinds = " and ".join(dict.fromkeys(type(each).__name__ for each in operands))
        raise UsageError(
            f"cannot combine values of type {kinds} with op {reduction.name!r}: {type(error).__name__}: "
            f"{error}. Pass another op, or use allgather()"
        ) from error
    return result


def _function_for(reduction: Reduction, left: Any, right: Any) -> Any:
    """Objects use their own operators, unless they implement a ufunc that has no operator."""
    if reduction.ufunc is None:
        return reduction.function
    others = [each for each in (left, right) if not isinstance(each, _NUMERIC)]
    has_operator = reduction.function not in (_least, _greatest)
    if others and (has_operator or not any(getattr(each, "__array_ufunc__", None) for each in others)):
        return reduction.function
    return reduction.ufunc


def _alone(reduction: Reduction, only: Any) -> Any:
    """Return the only operand, with the type that a result of several would have."""
    is_converted = type(only) is np.ndarray or isinstance(only, np.generic)
    is_converted |= type(only) in (int, float) and reduction.function is reduction.ufunc
    if reduction.ufunc is None or not is_converted:
        return only
    only = np.asarray(only)
    empty = np.empty(0, only.dtype)
    return only.astype(reduction.ufunc(empty, empty).dtype)[()]
