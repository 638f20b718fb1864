"""Element by element: ufuncs, assignment, and the functions that only rearrange their operands."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

from dsm.numpy import division, job, memory
from dsm.numpy.blocks import BLOCK, Call, Cut, Labels, along
from dsm.numpy.division import assignment, bind, divide, mask_operand, operand
from dsm.numpy.job import Array, require

#: A block for functions without temporary arrays.  Only the time between two looks at Ctrl-C limits it.
LONG_BLOCK = 2**21
#: For real numbers, all of numpy's loops of these round alike, so the size of its buffer changes no result.
_EXACT = {np.add, np.subtract, np.multiply, np.divide}
_SHORT_BUFFER = 512


def broadcast_labels(values: Sequence[Any]) -> Labels:
    """Return the labels of the result of broadcasting some operands."""
    return tuple(range(-max(it.array.ndim for it in values if type(it) is Cut), 0))


def _unbuffered(ufunc: np.ufunc, *inputs: Any, **options: Any) -> Any:
    """Call a ufunc, but keep it from copying the rows of views into its buffer, which costs up to 60 %."""
    with np.errstate():  # restores the size
        np.setbufsize(_SHORT_BUFFER)
        return ufunc(*inputs, **options)


def call_ufunc(
    ufunc: np.ufunc, *inputs: Any, out: tuple[Any, ...] = (), spares: Sequence[Array] = (), **options: Any
) -> Any:
    """``ufunc(*inputs, **options)``.  The result may overwrite one of the inputs in `spares`."""
    operands = list(map(operand, inputs))
    is_exact = ufunc in _EXACT and not any(map(np.iscomplexobj, inputs))
    function = Call(_unbuffered, ufunc) if is_exact else ufunc
    if out:
        require(all(type(it) is np.ndarray for it in out))
        if "where" in options:
            options["where"] = mask_operand(options["where"])
        targets = tuple(Cut(it, is_target=True) for it in out)
        divide(Call(function, *operands, out=targets, **options), block=LONG_BLOCK)
        return out if len(out) > 1 else out[0]
    require("where" not in options)
    results = [broadcast_labels(operands)] * ufunc.nout
    return divide(
        Call(function, *operands, **options), *results, takes_out=True, block=LONG_BLOCK, spares=spares
    )


def call_outer(ufunc: np.ufunc, a: Any, b: Any, **options: Any) -> Any:
    """``ufunc.outer(a, b, **options)``."""
    a, b = np.asarray(a), np.asarray(b)
    return call_ufunc(ufunc, a[(..., *[None] * b.ndim)], b, **options)


def each(*names: str, block: int = BLOCK) -> Callable[..., Any]:
    """Return the pattern of a function that broadcasts the named arguments.  ``*name`` is a list of them."""

    def pattern(function: Callable[..., Any], **arguments: Any) -> Any:
        out, operands = arguments.get("out"), []
        require(arguments.get("copy", True) is True)
        for name in names:
            if name in arguments:
                arguments[name] = operand(arguments[name])
                operands.append(arguments[name])
            elif name[1:] in arguments:
                require(type(arguments[name[1:]]) in (list, tuple))
                arguments[name[1:]] = tuple(map(operand, arguments[name[1:]]))
                operands += arguments[name[1:]]
        require(not arguments.get("kwargs"))
        if out is None:
            return divide(bind(function, arguments), broadcast_labels(operands), block=block)
        require(type(out) is np.ndarray)
        divide(bind(function, arguments | {"out": Cut(out, is_target=True)}), block=block)
        return out

    return pattern


def where(function: Any, condition: Any, x: Any, y: Any) -> Any:
    """`numpy.where` with all three arguments."""
    return each("condition", "x", "y")(function, condition=condition, x=x, y=y)


def converted(function: Callable[..., Any], a: Array, *args: Any, **options: Any) -> Array:
    """Divide a function that copies an array, perhaps to another dtype or order."""
    with job.noting_warnings():
        sample = function(memory.zeros_for(a), *args, **options)
    require(sample.dtype.kind not in "mM" or a.dtype.kind not in "SU")  # the text determines the unit
    require(sample.ndim == a.ndim)
    require(a.flags.forc or "A" not in map(str.upper, map(str, (*args, *options.values()))))
    result, _ = memory.allocate(a.shape, sample.dtype, memory.axes_by_stride(sample))
    assign(result, a, is_in_place=False)
    return result


def assign(target: Array, value: Any, is_in_place: bool = True) -> None:
    """``target[...] = value``."""
    if type(value) is np.ndarray and value.shape == target.shape:
        if division.is_same(value, target) and target.flags.writeable:  # as after ``a[1:] += 1``
            return
        is_private = not job.region_of(value) and not np.may_share_memory(value, target)
        if is_private and memory.is_large(value) and 0 not in value.strides:
            return division.send(target, value, is_in_place)
    require(not isinstance(value, list | tuple | range | str | bytes))  # the dtype decides what these mean
    division.store([assignment(target, value)], LONG_BLOCK, is_in_place)


def copy_to(function: Any, dst: Array, **arguments: Any) -> None:
    """`numpy.copyto`."""
    arguments |= {"src": operand(arguments["src"]), "where": mask_operand(arguments.get("where", True))}
    divide(bind(function, {"dst": Cut(dst, is_target=True), **arguments}), block=LONG_BLOCK)


def _assemble(
    sample: Array, shape: Sequence[int], pieces: Callable[[Array], list[tuple[Array, Any]]]
) -> Array:
    """Return a new array like a sample.  `pieces` gives the parts of that array, and their values."""
    require(np.prod(shape) >= memory.threshold)
    result, _ = memory.allocate(shape, sample.dtype, memory.axes_by_stride(sample))
    calls = []
    for target, value in pieces(result):
        if target.size > 1:
            calls.append(assignment(target, value))
        else:
            target[...] = value
    division.store(calls, LONG_BLOCK, is_in_place=False)
    return result


def concatenate(function: Any, arrays: Sequence[Any], axis: int = 0, **options: Any) -> Array:
    """`numpy.concatenate`, on which `numpy.stack` and its relatives build."""
    require(type(arrays) in (list, tuple) and "out" not in options)
    require(all(type(it) is np.ndarray for it in arrays))
    require(sum(it.size for it in arrays if not job.region_of(it) and not memory.is_large(it)) <= 4 * BLOCK)
    axis = normalize_axis_index(axis, arrays[0].ndim)
    require(len({it.shape[:axis] + it.shape[axis + 1 :] for it in arrays}) == 1)
    with job.noting_warnings():
        sample = function(list(map(memory.zeros_for, arrays)), axis, **options)
    ends = list(itertools.accumulate((it.shape[axis] for it in arrays), initial=0))
    shape = [ends[-1] if at == axis else length for at, length in enumerate(arrays[0].shape)]
    parts = [slice(*it) for it in itertools.pairwise(ends)]
    return _assemble(
        sample, shape, lambda out: [(along(out, axis, at), it) for at, it in zip(parts, arrays, strict=True)]
    )


def roll(function: Any, a: Array, shift: Any, axis: Any = None) -> Array:
    """`numpy.roll`."""
    if axis is None:
        require(a.flags.c_contiguous)
        return roll(function, a.reshape(-1), shift, 0).reshape(a.shape)
    sample, shifts = function(memory.zeros_for(a), shift, axis), [0] * a.ndim
    for steps, at in np.broadcast(shift, normalize_axis_tuple(axis, a.ndim, allow_duplicate=True)):
        shifts[at] += int(steps)
    moves = [
        [(slice(k, None), slice(-k)), (slice(k), slice(-k, None))]
        if (k := steps % n)
        else [(slice(None),) * 2]
        for steps, n in zip(shifts, a.shape, strict=True)
    ]
    pairs = [tuple(zip(*it, strict=True)) for it in itertools.product(*moves)]
    return _assemble(sample, a.shape, lambda out: [(out[to], a[source]) for to, source in pairs])


def shift_frequencies(function: Any, x: Array, axes: Any = None) -> Array:
    """`numpy.fft.fftshift` and its inverse."""
    axes = normalize_axis_tuple(range(x.ndim) if axes is None else axes, x.ndim, allow_duplicate=True)
    sign = 1 if function is np.fft.fftshift else -1
    return roll(np.roll, x, [sign * (x.shape[it] // 2) for it in axes], axes)


def pad(function: Any, array: Array, pad_width: Any, mode: str = "constant", kwargs: Any = None) -> Array:
    """`numpy.pad`, in the modes that only copy."""
    options = kwargs or {}
    require(mode in ("constant", "edge", "wrap", "reflect", "symmetric") and type(pad_width) is not dict)
    require(options.keys() <= {"constant_values"} and np.ndim(options.get("constant_values", 0)) == 0)
    widths = np.broadcast_to(pad_width, (array.ndim, 2)).tolist()
    short = np.zeros([min(it, 2) for it in array.shape], array.dtype, "F" if array.flags.fnc else "C")
    sample = function(short, np.minimum(widths, 1), mode, **options)
    shape = [length + sum(width) for length, width in zip(array.shape, widths, strict=True)]
    ranges = [
        _padded(length, width[0], width[1], mode) for length, width in zip(array.shape, widths, strict=True)
    ]
    value = function(np.zeros(1, array.dtype), (1, 0), mode, **options)[0]

    def pieces(out: Array) -> list[tuple[Array, Any]]:
        pairs = (zip(*it, strict=True) for it in itertools.product(*ranges))
        return [(out[to], value if None in source else array[source]) for to, source in pairs]

    return _assemble(sample, shape, pieces)


def _padded(length: int, before: int, after: int, mode: Any) -> list[tuple[slice, slice | None]]:
    """Return the three parts of a padded axis, each with the slice that it copies."""
    require(max(before, after) < length)
    skipped = int(mode == "reflect")
    backwards = range(length)[::-1]
    sources: dict[str, tuple[Any, Any]] = {
        "constant": (None, None),
        "edge": (range(1), range(length - 1, length)),
        "wrap": (range(length - before, length), range(after)),
    }
    ends = sources.get(
        mode, (backwards[length - before - skipped : length - skipped], backwards[skipped : after + skipped])
    )
    first, last = (it and slice(it.start, it.stop if it.stop >= 0 else None, it.step) for it in ends)
    parts = [
        (slice(before), first),
        (slice(before, before + length), slice(None)),
        (slice(before + length, None), last),
    ]
    return [part for part, width in zip(parts, (before, length, after), strict=True) if width]
