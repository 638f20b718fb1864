"""New arrays.  Each pattern declines before it starts a job if its result is small."""

import math
import os
from typing import Any

import numpy as np

from dsm.numpy import division, elements, job, memory
from dsm.numpy.blocks import Call, Cut, Rows
from dsm.numpy.job import Array, require


def _filled(function: Any, sample: Array, shape: tuple[int, ...], fill: Any) -> Array:
    require(sample.ndim == len(shape))
    result, is_zero = memory.allocate(shape, sample.dtype, memory.axes_by_stride(sample))
    if np.ndim(fill):
        elements.assign(result, np.asarray(fill), is_in_place=False)
    elif not function.__name__.startswith("empty"):
        item = sample[(slice(1),) * sample.ndim]
        if not is_zero or any(item.tobytes()):
            elements.assign(result, item, is_in_place=False)
    return result


def _plain_fill(arguments: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the fill, and arguments in which one item stands for it."""
    fill: Any = arguments.get("fill_value")
    return fill, arguments | ({"fill_value": np.asarray(fill).flat[:1].reshape(())} if np.ndim(fill) else {})


def constant(function: Any, shape: Any, **arguments: Any) -> Array:
    """`numpy.empty`, `numpy.zeros`, `numpy.ones` and `numpy.full`."""
    shape, (fill, arguments) = memory.large_shape(shape), _plain_fill(arguments)
    require("like" not in arguments)
    return _filled(function, function([min(it, 2) for it in shape], **arguments), shape, fill)


def constant_like(function: Any, **arguments: Any) -> Array:
    """`numpy.empty_like` and its relatives."""
    model = arguments.pop("prototype" if function is np.empty_like else "a")
    require(type(model) is np.ndarray)
    shape, (fill, arguments) = memory.large_shape(arguments.pop("shape", model.shape)), _plain_fill(arguments)
    return _filled(function, function(model, shape=[min(it, 2) for it in shape], **arguments), shape, fill)


def _steps(out: Array, rows: slice, start: Any, step: Any) -> None:
    np.multiply(np.arange(rows.start, rows.stop), step, out=out)
    out += start


def _ramp(length: int, start: Any, step: Any, fixed: dict[int, Any]) -> Array:
    """Return ``start + i * step``, except for the items in `fixed`."""
    out, _ = memory.allocate(memory.large_shape(length), np.result_type(start, step))
    calls = [Call(_steps, Cut(out, is_target=True), Rows, start, step)]
    division.store(calls, is_in_place=False)
    for at, value in fixed.items():
        out[at] = value
    return out


def arange(function: Any, start_or_stop: Any, stop: Any = None, step: Any = 1, dtype: Any = None) -> Array:
    """`numpy.arange` of Python's numbers."""
    start, stop = (0, start_or_stop) if stop is None else (start_or_stop, stop)
    require(
        all(type(it) in (int, float, np.int64, np.float64) and abs(it) < 2**53 for it in (start, stop, step))
    )
    kind = np.result_type(np.int64, start, stop, step)
    require(dtype is None or np.dtype(dtype) == kind or (kind == np.int64 and np.dtype(dtype) == np.float64))
    first, second = np.array([start, start + step], dtype or kind)
    return _ramp(math.ceil((stop - start) / step), first, second - first, {0: first, 1: second})


def linspace(function: Any, start: Any, stop: Any, num: int = 50, endpoint: bool = True) -> Array:
    """`numpy.linspace` of Python's numbers."""
    require(all(isinstance(it, int | float) for it in (start, stop)) and memory.large_shape(num))
    step = (float(stop) - float(start)) / (num - bool(endpoint))
    require(step and math.isfinite(step))
    return _ramp(num, float(start), step, {-1: stop} if endpoint else {})


def array(function: Any, object: Any, **arguments: Any) -> Array:
    """`numpy.array` of a large array."""
    require(type(object) is np.ndarray and memory.is_large(object))
    require(arguments.keys() <= {"dtype", "order", "subok"})
    return elements.converted(function, object, **arguments)


def meshgrid(function: Any, xi: tuple[Any, ...], indexing: str = "xy") -> tuple[Array, ...]:
    """`numpy.meshgrid`."""
    require(
        all(type(it) in (np.ndarray, list, range) for it in xi) and memory.large_shape(list(map(np.size, xi)))
    )
    return tuple(
        elements.converted(np.ndarray.copy, it) for it in function(*xi, indexing=indexing, copy=False)
    )


def load(function: Any, file: Any, allow_pickle: bool = False) -> Array:
    """`numpy.load` of a .npy file.  Each rank reads the pages that it touches."""
    require(isinstance(file, str | os.PathLike))
    mapped = function(file, "r")
    if type(mapped) is not np.memmap:
        mapped.close()
    require(type(mapped) is np.memmap and memory.is_large(mapped))
    return memory.own(job.node().load(file))


def save(function: Any, file: Any, arr: Array, allow_pickle: bool = True) -> None:
    """`numpy.save`.  Each node writes its own pages."""
    require(isinstance(file, str | os.PathLike) and job.region_of(arr))
    path = os.fspath(file).removesuffix(".npy") + ".npy"
    require(os.path.isfile(path) or not os.path.exists(path))
    job.node().save(path, arr)
