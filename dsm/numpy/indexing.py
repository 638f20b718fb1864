"""Gather and scatter: masks, arrays of indices, and ``ufunc.at``."""

import itertools
import operator
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index

import dsm
from dsm.numpy import blocks, division, job, memory, reductions
from dsm.numpy.blocks import BLOCK, Call, Cut
from dsm.numpy.division import divide, labels_besides, operand
from dsm.numpy.elements import LONG_BLOCK, broadcast_labels
from dsm.numpy.job import Array, require


def _is_mask(a: Array, index: Any) -> bool:
    return (
        type(index) is np.ndarray
        and index.dtype == bool
        and index.ndim > 0
        and index.shape == a.shape[: index.ndim]
    )


def _integers(a: Array, index: Any) -> tuple[Array, ...]:
    """Return an index of the first axes as arrays of integers."""
    arrays = tuple(np.asarray(it) if type(it) in (list, int) else it for it in blocks.as_tuple(index))
    require(
        0 < len(arrays) <= a.ndim and all(type(it) is np.ndarray and it.dtype.kind in "iu" for it in arrays)
    )
    return arrays


# -- masks -----------------------------------------------------------------------------------------------


def _count(node: dsm.Node, mask: Array, bounds: list[int]) -> int:
    return int(np.count_nonzero(mask[slice(*bounds[node.rank : node.rank + 2])]))


def _starts(mask: Array) -> tuple[list[int], list[int]]:
    """Return the ranks' rows of a mask, and where their selected items begin."""
    require(memory.spread_axis(mask) == 0)
    bounds = memory.even_bounds(len(mask))
    return bounds, list(itertools.accumulate(job.run(_count, mask, bounds), initial=0))


def _select(
    node: dsm.Node, a: Array | None, mask: Array, out: Array | None, bounds: list[int], starts: list[int]
) -> Any:
    """Copy the selected items of `a`, or else their indices, to `out`.  Without that, return them."""
    start, found = starts[node.rank], []
    for rows in blocks.blocks(node, bounds, max(1, BLOCK * len(mask) // (mask if a is None else a).size)):
        if a is None:
            items = np.argwhere(mask[rows])
            items[:, 0] += rows.start
        else:  # `compress` copies whole rows faster than a subscript
            items = a[rows].compress(mask[rows], 0) if mask.ndim == 1 < a.ndim else a[rows][mask[rows]]
        if out is None:
            found.append(items)
        else:
            out[start : (start := start + len(items))] = items
    return found or None


def _selected(a: Array | None, mask: Array, sample: Array) -> Array:
    mask = division.shared(mask)
    bounds, starts = _starts(mask)
    shape = starts[-1], *sample.shape[1:]
    if shape[0] * sample[0].size >= max(2, memory.threshold):
        out, _ = memory.allocate(shape, sample.dtype, memory.axes_by_stride(sample), 0)
        job.run(_select, a, mask, out, bounds, starts)
        return out
    found = [it for own in job.run(_select, a, mask, None, bounds, starts) for it in own or ()]
    return np.concatenate(found, out=np.empty_like(sample, shape=shape))


def _masked(a: Array, mask: Array) -> Array:
    lengths = [min(it, 2) for it in mask.shape]
    short = np.zeros_like(a, shape=[*lengths, *a.shape[mask.ndim :]])
    return _selected(division.shared(a), mask, short[np.ones(lengths, bool)])


def nonzero(function: Any, a: Array) -> tuple[Array, ...]:
    """`numpy.nonzero`.  As there, the results are the columns of one array."""
    return tuple(_selected(None, a, np.zeros((2, a.ndim), np.intp)).T)


def _place(
    node: dsm.Node, a: Array, mask: Array, values: Array, bounds: list[int], starts: list[int]
) -> None:
    start = starts[node.rank]
    for rows in blocks.blocks(node, bounds, max(1, BLOCK * len(a) // a.size)):
        a[rows][mask[rows]] = values[start : (start := start + int(np.count_nonzero(mask[rows])))]


def _store_masked(a: Array, mask: Array, values: Any) -> None:
    rest = a.ndim - mask.ndim
    if np.ndim(values) <= rest:
        operand(values)
        labels = tuple(range(mask.ndim))
        target = Cut(a, labels + (None,) * rest, is_target=True)
        return division.store([Call(operator.setitem, target, Cut(mask, labels), values)])
    require(type(values) is np.ndarray and values.ndim == rest + 1 and values.dtype == a.dtype)
    division.check_target(a)
    mask, values = (division.apart(division.shared(it), a) for it in (mask, values))
    bounds, starts = _starts(mask)
    values = np.broadcast_to(values, (starts[-1], *a.shape[mask.ndim :]))
    job.run(_place, a, mask, values, bounds, starts, is_in_place=True)


# -- gather ----------------------------------------------------------------------------------------------


def load(a: Array, index: Any) -> Any:
    """``a[index]``, for an index with arrays."""
    entries: list[Any] = [np.asarray(it) if type(it) is list else it for it in blocks.as_tuple(index)]
    if not any(type(it) is slice or it is ... for it in entries):
        if len(entries) == 1 and _is_mask(a, entries[0]):
            return _masked(a, entries[0])
        cuts = tuple(map(Cut, _integers(a, index)))
        return _gather(Call(operator.getitem, a, cuts), cuts, a.shape[len(cuts) :])
    (at,) = (at for at, it in enumerate(entries) if type(it) is not slice and it is not ...)
    indices, entries[at] = entries[at], slice(None)
    axis = at - len(entries) + a.ndim if any(it is ... for it in entries[:at]) else at
    require(type(indices) is np.ndarray and (indices.dtype.kind in "iu" or indices.ndim == 1))
    a = a[tuple(entries)]
    if not axis:
        return load(a, indices)
    return _along_others(Call(blocks.along, axis=axis, rows=indices), a, axis, indices.ndim)


def _gather(call: Call, cuts: tuple[Cut, ...], rest: tuple[int, ...]) -> Any:
    """Each rank reads the rows of its part of the indices, which brings their pages."""
    shape = np.broadcast_shapes(*(it.array.shape for it in cuts))
    require(max(np.prod(shape + rest), *(memory.weight(it.array) for it in cuts)) >= memory.threshold)
    return divide(call, broadcast_labels(cuts) + (None,) * len(rest), block=4 * BLOCK)


def _along_others(call: Call, a: Array, axis: int, dimensions: int) -> Any:
    labels = labels_besides(a, [axis])
    result = labels[:axis] + (None,) * dimensions + labels[axis + 1 :]
    return divide(Call(call, Cut(a, labels)), result, along=labels[memory.spread_axis(a)])


def take(function: Any, a: Any, indices: Any, axis: Any = None, **options: Any) -> Any:
    """`numpy.take`."""
    require(type(a) is np.ndarray and options.keys() <= {"mode"})
    indices = np.asarray(indices)
    if axis is not None and (axis := normalize_axis_index(axis, a.ndim)):
        return _along_others(Call(function, indices=indices, axis=axis, **options), a, axis, indices.ndim)
    require(a.flags.c_contiguous)  # numpy would copy it for each block
    cut = Cut(indices)
    return _gather(Call(function, a, cut, axis, **options), (cut,), a.shape[1:] * (axis == 0))


def take_along_axis(function: Any, arr: Array, indices: Array, axis: int = -1) -> Any:
    """`numpy.take_along_axis`."""
    axis = normalize_axis_index(axis, arr.ndim)
    labels = labels_besides(arr, [axis])
    return divide(Call(function, Cut(arr, labels), Cut(indices, labels), axis), labels)


# -- scatter ---------------------------------------------------------------------------------------------


def assign(a: Array, index: Any, values: Any) -> None:
    """``a[index] = values``, for an index with arrays."""
    if _is_mask(a, index):
        return _store_masked(a, index, values)
    _scatter(operator.setitem, a, index, np.asarray(values, a.dtype) if np.isscalar(values) else values)


def _route(
    node: dsm.Node, function: Any, a: Array, index: list[Array], values: Array, bounds: list[int]
) -> bool:
    """Send each store to the rank that has its row.  They arrive in their order, so the last one wins."""
    own = node.part(len(values))
    columns = [it[own].ravel() for it in index]
    fits = all(not it.size or -n <= it.min() <= it.max() < n for it, n in zip(columns, a.shape, strict=False))
    if not all(node.allgather(fits)):
        return False
    columns.append(values[own].reshape(-1, *a.shape[len(index) :]))
    rows = columns[0].astype(np.intp)
    rows[rows < 0] += len(a)
    chosen = (np.flatnonzero((start <= rows) & (rows < stop)) for start, stop in itertools.pairwise(bounds))
    for *where, what in node.alltoall([[it[at] for it in columns] for at in chosen]):
        function(a, tuple(where), what.view(a.dtype))  # `ufunc.at` is fast only with the very same dtype
    return True


def _scatter(function: Any, a: Array, index: Any, values: Any) -> None:
    indices = _integers(a, index)
    shape = np.broadcast_shapes(*(it.shape for it in indices))
    require(shape and np.prod(shape) >= max(1, memory.threshold) and type(values) is np.ndarray)
    require(values.dtype == a.dtype)
    require(all(it.ndim < 2 or it.flags.c_contiguous for it in indices))  # numpy stores in their memory order
    division.check_target(a)
    *columns, values = (division.apart(division.shared(it), a) for it in (*indices, values))
    columns = [np.broadcast_to(it, shape) for it in columns]
    values = np.broadcast_to(values, shape + a.shape[len(indices) :])
    if not job.run(_route, function, a, columns, values, memory.bounds(a, 0), is_in_place=True)[0]:
        function(a, index, values)  # raises IndexError


def _applied(ufunc: np.ufunc, start: Array, index: tuple[Array, ...], values: Any) -> Array:
    result = start.copy()
    ufunc.at(result, index, values)
    return result


def call_at(ufunc: np.ufunc, a: Array, index: Any, values: Any) -> None:
    """``ufunc.at(a, index, values)``.  For a small array, each rank updates a copy of its own."""
    require(type(a) is np.ndarray and np.result_type(a, values) == a.dtype and a.flags.writeable)
    given, values = values, np.asarray(values, a.dtype)
    require(type(given) is np.ndarray or np.array_equal(given, values.tolist()))  # numpy would not round them
    if memory.is_large(a):
        return _scatter(ufunc.at, a, index, values)
    cuts = tuple(map(Cut, _integers(a, index)))
    require(reductions.may_reorder(ufunc, a.dtype) and len(cuts) == a.ndim)
    require(values.ndim <= len(broadcast_labels(cuts)))
    require(a.dtype.kind in ("b" if "logical" in ufunc.__name__ else "biuf"))
    np.broadcast_to(values, np.broadcast_shapes(*(it.array.shape for it in cuts)))
    start = a.copy() if ufunc.identity is None else np.full_like(a, np.array(ufunc.identity).astype(a.dtype))
    call = Call(_applied, ufunc, start, cuts, Cut(values))
    ufunc(a, divide(call, (None,) * a.ndim, combine=ufunc, block=LONG_BLOCK), out=a)
