"""Plans a divided call on rank 0: the axis, each rank's rows, and the arrays for the results.

Every pattern describes its call in the same way.  It marks arguments with `Cut`, and labels their axes as in
`numpy.einsum`.  Then:

1. numpy runs the call on a *sample*, in which each labelled axis has two items.  That gives the dtype and
   memory order of the results, and the lengths of their unlabelled axes.
2. The call is divided along the axis on which the largest array's pages are spread.
3. If the results have that label, each rank computes their rows.  Otherwise, partial results are combined.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any

import numpy as np

from dsm.numpy import blocks, job, memory
from dsm.numpy.blocks import BLOCK, Call, Cut, Labels, Spread, Task
from dsm.numpy.job import Array, require
from dsm.worker.arrays import copying

#: With fewer rows in a block, combining its result would take longer than computing it.
_COMBINED_ROWS = 8
#: How hard numpy tries to prove that two views have no common element.
_OVERLAP_WORK = 1000

signature = functools.cache(inspect.signature)


def bind(function: Callable[..., Any], arguments: dict[str, Any]) -> Call:
    """Return a call of a function whose arguments are all given by name."""
    bound = inspect.BoundArguments(signature(function), arguments)
    return Call(function, *bound.args, **bound.kwargs)


def operand(value: Any) -> Any:
    """Mark an argument that numpy broadcasts.  A number stays as it is: its type affects the dtype."""
    if type(value) in (list, tuple, range):
        value = np.asarray(value)
    if type(value) is np.ndarray:
        return Cut(value)
    require(value is None or isinstance(value, int | float | complex | str | bytes | np.generic))
    return value


def mask_operand(where: Any) -> Any:
    """Mark the argument `where`.  numpy converts a list to booleans, but refuses such an array."""
    return operand(np.asarray(where, bool) if type(where) in (list, tuple) else where)


def labels_besides(a: Array, axes: Collection[int]) -> Labels:
    """Return labels for all axes of an array but some."""
    require(type(a) is np.ndarray)
    return tuple(None if it in axes else it - a.ndim for it in range(a.ndim))


def divide(
    call: Call, *results: Labels, takes_out: bool = False, combine: Callable[[Any, Any], Any] | None = None,
    block: int = BLOCK, along: Hashable = None, spares: Sequence[Array] = (),
) -> Any:  # fmt: skip
    """Divide a call, and return what it would return.

    Parameters
    ----------
    call
        The function and its arguments.
    results
        The labels of each result.  There are none if the call has targets.
    takes_out
        Whether the function can store its results in ``out``.
    combine
        Combines the results of two blocks, if the ranks divide an axis that the results lack.
    block
        The number of elements that a rank handles at a time.
    along
        The label to divide, if it must not be chosen.
    spares
        Operands that the result may overwrite, if it has the same form.
    """
    if not results:
        return store([call], block)
    call = _prepared(call)
    cuts = _cuts(call)
    lengths = _lengths(cuts)
    source = max(cuts, key=lambda it: memory.weight(it.array))
    spread_along = memory.spread_axis(source.array)
    is_across = along is None and not combine and source.labels[spread_along] not in {*results[0]} - {None}
    sampled = _sample(call, is_blank=is_across and len(cuts) == 1)
    samples = [np.asarray(it) for it in blocks.as_tuple(sampled)]
    shapes = [_shape(*each, lengths) for each in zip(samples, results, strict=True)]
    size = max(map(math.prod, shapes))
    require(max(size, memory.weight(source.array)) >= memory.threshold)
    if is_across and len(cuts) == len(results) == 1:
        return _across(call, source, spread_along, samples[0], results[0], shapes[0])
    if along is None and size >= source.array.size and not combine:
        along = results[0][memory.outermost(shapes[0], memory.axes_by_stride(samples[0]))]
    along = source.labels[spread_along] if along is None else along
    require(along is not None)
    rows = max(1, block * lengths[along] // max(size, *(it.array.size for it in _mark(cuts, along))))
    task = Task(call, memory.even_bounds(lengths[along]), rows, takes_out=takes_out)
    if along not in results[0]:
        require(combine)
        task.combine, task.rows = combine, max(rows, _COMBINED_ROWS)
        if source.axis is not None:  # moving a part of an array would take longer than reducing it
            task.bounds = memory.bounds(source.array, source.axis)
        return functools.reduce(combine, _run(blocks.run_tasks, [task]))  # type: ignore[arg-type]
    axes = [labels.index(along) for labels in results]
    if len(results) == 1 and (spare := _fitting(spares, samples[0], shapes[0], axes[0])):
        task.outputs = (spare,)
        _run(blocks.run_tasks, [task], is_in_place=True)
        return spare.array
    outputs = [_output(*each, size) for each in zip(samples, shapes, axes, strict=True)]
    _fill(task, outputs, size, blocks.run_tasks, [task])
    arrays = [it.array for it in outputs]
    return getattr(type(sampled), "_make", tuple)(arrays) if isinstance(sampled, tuple) else arrays[0]


def store(calls: Sequence[Call], block: int = BLOCK, is_in_place: bool = True) -> None:
    """Divide calls that store into their targets, all in one parallel call."""
    tasks = []
    for call in map(_prepared, calls):
        cuts = _cuts(call)
        lengths, targets = _lengths(cuts), [it for it in cuts if it.is_target]
        for target in targets:
            check_target(target.array)
            require(
                all(lengths.get(it, n) == n for it, n in zip(target.labels, target.array.shape, strict=True))
            )
            require(lengths.keys() <= {*target.labels})
        array, labels = targets[0].array, targets[0].labels
        axis = memory.spread_axis(array)
        require(labels[axis] is not None)
        call = _without_overlap(call, targets)
        _mark(_cuts(call), labels[axis])
        rows = max(1, block * array.shape[axis] // array.size)
        tasks.append(Task(call, memory.bounds(array, axis), rows, has_results=False))
    _run(blocks.run_tasks, tasks, is_in_place=is_in_place)


def copy(array: Array) -> Array:
    """Return a shared copy of a private or shared array, in the same memory order."""
    result, _ = memory.allocate(array.shape, array.dtype, memory.axes_by_stride(array))
    if job.region_of(array):
        store([assignment(result, array)], is_in_place=False)
    else:
        send(result, array, is_in_place=False)
    return result


def assignment(target: Array, value: Any) -> Call:
    """Return the call for ``target[...] = value``."""
    return Call(copying.assign, Cut(target, is_target=True), operand(value))


def send(target: Array, private: Array, is_in_place: bool = True) -> None:
    """Copy a private array into a shared one of the same shape."""
    check_target(target)
    axis = memory.spread_axis(target)
    blocks.outgoing.append(private)
    try:
        job.run(blocks.receive, target, axis, memory.bounds(target, axis), is_in_place=is_in_place)
    finally:
        blocks.outgoing.pop()


def shared(array: Array) -> Array:
    """Return an array in a form that is cheap to pass to the ranks."""
    require(not array.dtype.hasobject)
    if job.region_of(array) or not memory.is_large(array):
        return array
    distinct = job.unbroadcast(array)
    distinct = copy(distinct) if memory.is_large(distinct) else distinct.copy("K")
    return distinct if distinct.shape == array.shape else np.broadcast_to(distinct, array.shape)


def _prepared(call: Call) -> Call:
    def prepare(value: Any) -> Any:
        if type(value) is Cut:
            require(value.array.size)
            value.array = value.array if value.is_target else shared(value.array)
        return shared(value) if type(value) is np.ndarray else value

    return blocks.with_arguments(call, prepare)


def _cuts(call: Call) -> list[Cut]:
    found: list[Any] = []
    blocks.with_arguments(call, found.append)
    return [it for it in found if type(it) is Cut]


def _lengths(cuts: Sequence[Cut]) -> dict[Hashable, int]:
    """Return the length of each label.  If they disagree, numpy raises the error."""
    lengths: dict[Hashable, int] = {}
    for cut in cuts:
        for label, length in zip(cut.labels, cut.array.shape, strict=True):
            if label is not None:
                require(lengths.setdefault(label, 1) in (1, length) or length == 1)
                lengths[label] = max(lengths[label], length)
    return lengths


def _mark(cuts: Sequence[Cut], label: Hashable) -> list[Cut]:
    """Choose the axis of each cut, and return those that have one."""
    for cut in cuts:
        require(cut.labels.count(label) < 2)
        if label in cut.labels and cut.array.shape[axis := cut.labels.index(label)] > 1:
            cut.axis = axis
    marked = [it for it in cuts if it.axis is not None]
    require(marked)
    return marked


def _sample(call: Call, is_blank: bool) -> Any:
    """Run the call on a few items.  With `is_blank`, use zeros, because the items lie on all ranks' pages."""

    def shorten(value: Any) -> Any:
        if type(value) is not Cut:
            return slice(0, 2) if value is blocks.Rows else value
        short = value.array[(*(slice(None if it is None else 2) for it in value.labels), ...)]
        return np.zeros_like(short) if is_blank else short.copy("K") if value.array.flags.forc else short

    with job.noting_warnings(), np.errstate(all="ignore"):
        return blocks.with_arguments(call, shorten)()


def _shape(sample: Array, labels: Labels, lengths: dict[Hashable, int]) -> tuple[int, ...]:
    require(not sample.dtype.hasobject and sample.size)
    return tuple(lengths.get(label, n) for label, n in zip(labels, sample.shape, strict=True))


def _output(
    sample: Array, shape: tuple[int, ...], axis: int, size: int, spread_along: int | None = None
) -> Cut:
    if size < memory.threshold:
        return Cut(np.empty_like(sample, shape=shape), axis=axis)
    order, spread_along = memory.axes_by_stride(sample), axis if spread_along is None else spread_along
    return Cut(memory.allocate(shape, sample.dtype, order, spread_along)[0], axis=axis)


def _fitting(spares: Sequence[Array], sample: Array, shape: tuple[int, ...], axis: int) -> Cut | None:
    """Return a spare array that is laid out like a new result."""
    form = sample.dtype, shape, memory.strides_of(shape, sample.itemsize, memory.axes_by_stride(sample))
    for array in spares:
        if (array.dtype, array.shape, array.strides) == form and memory.spread_axis(array) == axis:
            return Cut(array, axis=axis)
    return None


def _fill(task: Task, outputs: Sequence[Cut], size: int, function: Any, *args: Any) -> None:
    """Let the ranks store the results of a task, or collect them if they are small."""
    if size >= memory.threshold:
        task.outputs = tuple(outputs)
        _run(function, *args)
        return
    found = [blocks.as_tuple(it) for it in _run(function, *args)]
    for output, pieces in zip(outputs, zip(*found, strict=True), strict=True):
        blocks.write_block(output.array, np.concatenate(pieces, output.axis))


def _run(function: Any, *args: Any, is_in_place: bool = False) -> list[Any]:
    found = [it for results in job.run(function, *args, is_in_place=is_in_place) for it in results or ()]
    for it in found:
        if type(it) is FloatingPointError:
            raise it
    return found


def _across(
    call: Call, source: Cut, spread_along: int, sample: Array, labels: Labels, shape: tuple[int, ...]
) -> Array:
    """Divide a call along another axis than the one on which its operand is spread."""
    array, size = source.array, math.prod(shape)
    free = [
        it
        for it in memory.axes_by_stride(array)
        if source.labels[it] in {*labels} - {None} and array.shape[it] > 1
    ]
    require(free)
    source.axis = memory.outermost(array.shape, free)
    length, axis = array.shape[source.axis], labels.index(source.labels[source.axis])
    task = Task(call, memory.even_bounds(length), max(1, blocks.ROUND * length // array.size))
    spread = memory.outermost(shape, memory.axes_by_stride(sample))
    has_way_back = spread != axis and size >= memory.threshold
    back = Spread.of(spread, memory.even_bounds(shape[spread])) if has_way_back else None
    output = _output(sample, shape, axis, size, spread)
    start = Spread.of(spread_along, memory.bounds(array, spread_along))
    _fill(task, [output], size, blocks.run_across, task, source, start, back)
    return output.array


def check_target(array: Array) -> None:
    """Decline unless all ranks can store into an array, and each element has its own memory."""
    require(job.region_of(array) and array.size)
    extent = array.itemsize
    for axis in reversed(memory.axes_by_stride(array)):
        require(array.shape[axis] == 1 or abs(array.strides[axis]) >= extent)
        extent += abs(array.strides[axis]) * (array.shape[axis] - 1)
    require(array.flags.writeable)  # last, because numpy warns if this flag of a broadcast array is read


def is_same(one: Array, other: Array) -> bool:
    """Return whether two arrays have the same elements in the same places."""
    return one.__array_interface__ == other.__array_interface__


def apart(array: Array, target: Array) -> Array:
    """Return an operand, or a copy of it if another rank's stores to `target` could change it."""
    if not np.may_share_memory(array, target, _OVERLAP_WORK):
        return array
    return copy(array) if memory.is_large(array) else array.copy("K")


def _without_overlap(call: Call, targets: Sequence[Cut]) -> Call:
    """Copy the operands that overlap a target.  numpy itself handles one that is the target."""

    def separate(value: Any) -> Any:
        for target in targets:
            if type(value) is np.ndarray:
                value = apart(value, target.array)
            elif type(value) is Cut and value is not target:
                if value.is_target:
                    require(not np.may_share_memory(value.array, target.array, _OVERLAP_WORK))
                elif value.labels != target.labels or not is_same(value.array, target.array):
                    value.array = apart(value.array, target.array)
        return value

    return blocks.with_arguments(call, separate)
