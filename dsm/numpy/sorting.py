"""Sorting a whole array, and what builds on that.

Each rank sorts its part.  Regular samples of the sorted parts then give the values that separate the ranks'
ranges, or that enclose a wanted quantile.
"""

from typing import Any

import numpy as np

import dsm
from dsm.numpy import division, job, lanes, memory, reductions
from dsm.numpy.blocks import Call, Cut
from dsm.numpy.elements import LONG_BLOCK
from dsm.numpy.job import Array, require

#: Each rank contributes about this many samples.
_SAMPLES = 1024


def _whole(a: Array) -> tuple[Array, list[int]]:
    """Return a shared array, and the ranks' rows."""
    require(
        type(a) is np.ndarray and a.dtype.kind in "biuf" and a.dtype.isnative and memory.spread_axis(a) == 0
    )
    return division.shared(a), memory.even_bounds(len(a))


def _own(node: dsm.Node, a: Array, bounds: list[int]) -> Array:
    return a[slice(*bounds[node.rank : node.rank + 2])].reshape(-1)


def _samples(node: dsm.Node, ordered: Array, step: int) -> Array:
    return np.sort(np.concatenate(node.allgather(ordered[step - 1 :: step])))


def _sort(node: dsm.Node, a: Array, bounds: list[int], out: Array, kind: Any, has_indices: bool) -> bool:
    """Store the sorted items or their indices.  Return whether another method would give the same indices."""
    own = _own(node, a, bounds)
    order: Any = np.argsort(own, kind=kind) if has_indices else None
    keys = own[order] if has_indices else np.sort(own, kind=kind)
    samples = _samples(node, keys, max(1, a.size // node.size // _SAMPLES))
    edges = keys.searchsorted(samples[np.arange(1, node.size) * len(samples) // node.size])
    keys = np.concatenate(node.alltoall(np.split(keys, edges)))
    start = sum(node.allgather(len(keys))[: node.rank])
    if not has_indices:
        keys.sort(kind="stable")  # it merges the sorted runs
        out[start : start + len(keys)] = keys
        return True
    order += bounds[node.rank] * (a.size // len(a))
    merged = np.argsort(keys, kind="stable")
    out[start : start + len(keys)] = np.concatenate(node.alltoall(np.split(order, edges)))[merged]
    return kind == "stable" or bool(
        np.isnan(keys).sum() < 2 and ((keys := keys[merged])[1:] != keys[:-1]).all()
    )


def sort(function: Any, a: Array, axis: Any = -1, **options: Any) -> Any:
    """`numpy.sort` and `numpy.argsort`."""
    if axis is not None and a.ndim > 1:
        return lanes.on_axis(function, a, axis=axis, **options)
    function(np.zeros(0, a.dtype), axis, **options)
    require(options.keys() <= {"kind", "stable"})
    is_stable = options.get("stable") or str(options.get("kind")).lower()[0] in "sm"
    (a, bounds), has_indices = _whole(a), function is np.argsort
    out, _ = memory.allocate((a.size,), np.dtype(np.intp) if has_indices else a.dtype)
    require(all(job.run(_sort, a, bounds, out, "stable" if is_stable else None, has_indices)))
    return out


# -- quantiles -------------------------------------------------------------------------------------------


def _neighbours(node: dsm.Node, a: Array, bounds: list[int], q: Array) -> Any:
    """Return the number of items that are not NaN, and the two sorted items around each quantile."""
    keys = np.sort(_own(node, a, bounds))
    keys = keys[: keys.searchsorted(np.nan)] if a.dtype.kind == "f" else keys
    count, step = node.allreduce(len(keys)), max(1, a.size // node.size // _SAMPLES)
    if not count:
        return count, None
    lower = np.floor((count - 1) * q).astype(np.intp)
    wanted, samples = np.stack([lower, np.minimum(lower + 1, count - 1)]), _samples(node, keys, step)
    edges = np.concatenate(
        [[0], np.stack([keys.searchsorted(samples, it) for it in ("left", "right")], 1).ravel(), [len(keys)]]
    )
    edges = np.maximum.accumulate(edges)  # a range has the items between two samples, or those equal to one
    totals = node.allreduce(edges)
    ranges = totals.searchsorted(wanted, "right") - 1
    parts = {it: keys[edges[it] : edges[it + 1]][: 1 if it % 2 else None] for it in set(ranges.flat)}
    if (received := node.gather(parts)) is None:
        return None
    items = {it: np.sort(np.concatenate([each[it] for each in received])) for it in parts}
    found = [
        items[it][0 if it % 2 else at - totals[it]] for it, at in zip(ranges.flat, wanted.flat, strict=True)
    ]
    return count, np.reshape(found, wanted.shape)


def quantile(function: Any, a: Array, axis: Any = None, keepdims: Any = False, **options: Any) -> Any:
    """`numpy.median`, `numpy.quantile`, `numpy.percentile` and their forms that skip NaN."""
    if len(reductions.axes_of(a, axis)) < a.ndim:
        return reductions.by_lanes(function, a, axis, keepdims, **options)
    name, (a, bounds) = function.__name__, _whole(a)
    require(not keepdims and options.keys() <= {"q"} and a.dtype.kind != "b")
    sample = function(np.zeros(2, a.dtype), **options)
    q = np.asarray(options.get("q", 0.5))
    require(q.dtype == float or (q.dtype.kind == "i" and "percentile" in name))
    q = (q / 100 if "percentile" in name else q).ravel()
    require("median" in name or sample.dtype == float)
    count, pairs = job.run(_neighbours, a, bounds, q)[0]
    require(count == a.size or (count and name.startswith("nan")))
    if "median" in name:
        return np.mean(pairs[: 2 - count % 2, 0])
    found = [np.quantile(pair, share) for pair, share in zip(pairs.T, (count - 1) * q % 1, strict=True)]
    return np.reshape(found, sample.shape)[()]


# -- distinct values -------------------------------------------------------------------------------------


def _distinct(node: dsm.Node, a: Array, bounds: list[int], has_index: Any) -> Any:
    values, *index, counts = np.unique(_own(node, a, bounds), return_index=has_index, return_counts=True)
    return values, counts, *(it + bounds[node.rank] * (a.size // len(a)) for it in index)


def unique(
    function: Any,
    ar: Array,
    return_index: bool = False,
    return_inverse: bool = False,
    return_counts: bool = False,
) -> Any:
    """`numpy.unique`.  Rank 0 merges the distinct values of all parts."""
    ar, bounds = _whole(ar)
    values, counts, *index = map(
        np.concatenate, zip(*job.run(_distinct, ar, bounds, return_index), strict=True)
    )
    if return_index or return_counts:
        distinct, first, inverse = function(values, return_index=True, return_inverse=True)
    else:
        distinct = function(values)
    results = [distinct, *(it[first] for it in index)]
    if return_inverse:
        call = Call(np.searchsorted, distinct, cut := Cut(ar))
        results.append(division.divide(call, cut.labels, block=LONG_BLOCK))
    if return_counts:
        results.append(np.zeros(len(distinct), np.intp))
        np.add.at(results[-1], inverse, counts)
    return tuple(results) if len(results) > 1 else distinct
