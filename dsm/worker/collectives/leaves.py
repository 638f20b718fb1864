"""Reduces nested values leaf by leaf.

A rank first converts its value to an *operand*: dicts, lists and tuples whose leaves are numbers, private
arrays or other objects.  All ranks then get its *outline*, in which a `LargeArray` stands for each large
leaf.  From the outlines, every rank makes the same decisions, so all transfer the same leaves or raise the
same error.
"""

import contextlib
import copy
import dataclasses
import functools
import pickle
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from dsm.base import arguments, masks
from dsm.errors import UsageError
from dsm.worker.collectives.encoding import Stacked, is_shared
from dsm.worker.collectives.reductions import (
    UNSUPPORTED,
    Reduction,
    fold,
    is_reorderable,
    operand_dtype,
    widened,
)
from dsm.worker.compat import numpy_allocator, tensors
from dsm.worker.synchronization.contributions import LargeArray, disagreement

#: Ranks should agree on whether an array is large, even if their dtypes differ.
_TYPICAL_ITEM_BYTES = 8
#: The attributes of values with labels or units: pandas and xarray, astropy, pint.
_LABELS = ("reindex", "unit", "units")

_pickled_dtype, _dtype_of = functools.lru_cache(pickle.dumps), functools.lru_cache(pickle.loads)


def _is_dict(value: Any) -> bool:
    """A mapping with its own ``+``, such as a `Counter`, is a leaf."""
    return isinstance(value, Mapping) and not hasattr(value, "__add__")


def _rebuilt(like: Any, items: Any) -> Any:
    """Return a dict or a sequence with these items, and if possible the type of `like`."""
    if isinstance(like, dict):
        with contextlib.suppress(*UNSUPPORTED):  # it may be immutable
            result = copy.copy(like)
            result.update(items)
            return result
    if isinstance(like, tuple):
        return getattr(type(like), "_make", tuple)(items)
    return items


# -- one rank's value ----------------------------------------------------------------------------------------


def operand_of(value: Any, reduction: Reduction) -> Any:
    """Convert a value.  Its arrays become private and C-contiguous."""
    if type(value) in (float, int):
        return value
    if type(value) is np.ndarray:
        return _converted(value, reduction)
    if _is_dict(value):
        return _rebuilt(value, {key: operand_of(each, reduction) for key, each in value.items()})
    if isinstance(value, list | tuple) and value and tensors.is_tensor(value[0]):
        value = _rebuilt(value, list(map(tensors.values_of, value)))
    array = _as_array(value)
    if isinstance(value, list | tuple):
        if array is None or (array.dtype.hasobject and any(map(_is_dict, array.flat))):
            return _rebuilt(value, [operand_of(each, reduction) for each in value])
        return Stacked(_converted(array, reduction))
    is_object = array is None or (array.ndim == 0 and array.dtype.kind in "OSUT")
    return value if is_object else _converted(array, reduction)


def _as_array(value: Any) -> Any:
    """Return None if numpy cannot convert the value, or would drop its labels, units or mask."""
    if tensors.is_tensor(value):
        return tensors.values_of(value)
    if any(hasattr(value, name) for name in _LABELS):
        return None
    try:
        with numpy_allocator.private():
            return masks.unmasked_array(value, "reduce the value")
    except UNSUPPORTED:
        return None


def _converted(array: Any, reduction: Reduction) -> Any:
    dtype = operand_dtype(reduction, array.dtype)
    if (dtype is array.dtype or dtype == array.dtype) and array.flags.c_contiguous and not is_shared(array):
        return array
    with numpy_allocator.private():
        return np.array(array, dtype, order="C")


def outline_of(operand: Any, reduction: Reduction, room: int) -> Any:
    """Replace the arrays that need more than `room` bytes, and use only plain dicts, lists and tuples."""
    array = _bare(operand)
    if type(array) is np.ndarray:
        if array.size * _TYPICAL_ITEM_BYTES > room and is_reorderable(reduction.ufunc, array.dtype):
            return LargeArray(_pickled_dtype(array.dtype), array.shape, array is not operand)
    elif _is_dict(operand):
        return {key: outline_of(each, reduction, room) for key, each in operand.items()}
    elif isinstance(operand, list | tuple):
        items = [outline_of(each, reduction, room) for each in operand]
        return items if isinstance(operand, list) else tuple(items)
    return operand


# -- all ranks' values ---------------------------------------------------------------------------------------


def _bare(operand: Any) -> Any:
    return operand.array if type(operand) is Stacked else operand


def _is_number(outline: Any) -> bool:
    return type(outline) in (float, int) or (
        isinstance(outline, np.ndarray | np.generic) and not outline.ndim
    )


def _shape_of(outline: Any) -> tuple[int, ...] | None:
    array = _bare(outline)
    return array.shape if type(array) in (np.ndarray, LargeArray) else None


def _length_of(outline: Any) -> int | None:
    """Return the length of the list or tuple that a rank has passed, if it has."""
    if type(outline) is Stacked or (type(outline) is LargeArray and outline.is_stacked):
        return int(_bare(outline).shape[0])
    return len(outline) if type(outline) in (list, tuple) else None


def _item(container: Any, key: Any) -> Any:
    """A number counts for each item of the other ranks' containers."""
    if type(container) is LargeArray:
        return LargeArray(container.dtype, container.shape[1:], False)
    if type(container) is Stacked:
        item = container.array[key]
        return item.item() if isinstance(item, np.int64 | np.float64) else item  # keeps others' dtypes
    return container if _is_number(container) else container[key]


def _describe(outline: Any) -> str:
    if type(outline) is dict:
        return f"a dict with the keys {arguments.short_repr(list(outline))}"
    if type(outline) in (list, tuple):
        return f"a {type(outline).__name__} of {len(outline)} items"
    if _is_number(outline):
        return "a number"
    shape = _shape_of(outline)
    return f"a {type(outline).__name__}" if shape is None else f"an array of shape {shape}"


@dataclasses.dataclass
class Combiner:
    """Reduces the outlines of `ranks`.  The two functions are collective operations for one leaf."""

    reduction: Reduction
    ranks: tuple[int, ...]
    reduce_array: Callable[[Any], Any]
    allgather: Callable[[Any], list[Any]]

    def combine(self, outlines: list[Any], own: Any, path: str = "") -> Any:
        """Return the result.  `own` is this rank's operand, and `path` leads to it from the whole value."""
        others = [each for each in outlines if not _is_number(each)]
        kinds = set(map(type, others))
        if dict in kinds:
            if len(kinds) > 1 or any(each.keys() != others[0].keys() for each in others):
                raise self._mismatch(outlines, path)
            items = dict(zip(others[0], self._combine_items(outlines, own, others[0], path), strict=True))
            return _rebuilt(own, items)
        if not kinds & {list, tuple} and len(set(map(_shape_of, others)) - {None}) <= 1:
            return self._combine_leaves(list(map(_bare, outlines)), _bare(own))
        lengths = set(map(_length_of, others))
        if len(lengths) > 1 or (length := lengths.pop()) is None:
            raise self._mismatch(outlines, path)
        results = self._combine_items(outlines, own, range(length), path)
        for ragged in (each for each in (own, *others) if isinstance(each, list | tuple)):
            return _rebuilt(ragged, results)
        return np.array(results)

    def _combine_items(self, outlines: list[Any], own: Any, keys: Any, path: str) -> list[Any]:
        return [
            self.combine([_item(each, key) for each in outlines], _item(own, key), f"{path}[{key!r}]")
            for key in keys
        ]

    def _combine_leaves(self, leaves: list[Any], own: Any) -> Any:
        large = next((each for each in leaves if type(each) is LargeArray), None)
        if large is None:
            return fold(self.reduction, leaves)
        dtype = _dtype_of(large.dtype)
        if not large.shape or not all(self._keeps_dtype(each, dtype) for each in leaves):
            return fold(self.reduction, self.allgather(own))
        with numpy_allocator.private():
            wide = widened(self.reduction, dtype)
            array = np.full(large.shape, own, wide) if _is_number(own) else own.astype(wide, copy=False)
        return self.reduce_array(array)

    def _keeps_dtype(self, leaf: Any, dtype: np.dtype[Any]) -> bool:
        if type(leaf) is LargeArray:
            return bool(_dtype_of(leaf.dtype) == dtype)
        wide = widened(self.reduction, dtype)
        return _is_number(leaf) and bool(fold(self.reduction, [np.empty(0, dtype), leaf]).dtype == wide)

    def _mismatch(self, outlines: list[Any], path: str) -> UsageError:
        ranks: dict[str, list[int]] = {}
        for rank, outline in zip(self.ranks, outlines, strict=True):
            ranks.setdefault(_describe(outline) + (path and f" at {path}"), []).append(rank)
        advice = "allreduce() needs equal shapes and keys. Use a Counter or a function as op if they differ"
        return disagreement("passed", ranks, advice)
