"""Runs a rank's part of a divided call with numpy, one block of rows at a time.

Small blocks keep a function's temporary arrays in the cache, and let a rank react to Ctrl-C.
"""

import contextlib
import dataclasses
import functools
import itertools
import operator
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

import dsm
from dsm.numpy.job import Array, require
from dsm.worker.arrays import copying
from dsm.worker.runtime.progress import ProgressBar

#: One for each axis.  Axes with the same label are cut together, and one with None is never cut.
type Labels = tuple[Hashable, ...]

#: The elements of a block.
BLOCK = 2**16
#: The elements that a rank sends in one round of an exchange.
ROUND = 2**20

#: On rank 0, the private array that `receive` distributes.
outgoing: list[Array] = []


class Call(functools.partial[Any]):
    """A function with its arguments, among which a `Cut` stands for an array."""


class Cut:
    """An argument of which each block gets only its rows.  With `is_target`, the function stores into it."""

    def __init__(
        self, array: Array, labels: Labels | None = None, is_target: bool = False, axis: int | None = None
    ) -> None:
        self.array, self.is_target = array, is_target
        self.labels = tuple(range(-array.ndim, 0)) if labels is None else labels
        #: None if the array is broadcast along the divided axis, or lacks it.
        self.axis = axis

    def __reduce__(self) -> Any:
        return Cut, (self.array, (), False, self.axis)

    def at(self, rows: slice) -> Array:
        """Return the view for a block."""
        return self.array if self.axis is None else along(self.array, self.axis, rows)


class Spread(NamedTuple):
    """An axis of an array, and each rank's rows."""

    axis: int
    parts: list[slice]

    @classmethod
    def of(cls, axis: int, bounds: list[int]) -> Spread:
        """Take the rows as in `Task.bounds`."""
        return cls(axis, list(itertools.starmap(slice, itertools.pairwise(bounds))))


class Rows:
    """This class stands for the block's slice in the arguments of a call."""


def along(array: Array, axis: int, rows: Any) -> Array:
    """Index one axis."""
    return array[(slice(None),) * axis + (rows,)]


def replaced(value: Any, change: Callable[[Any], Any]) -> Any:
    """Apply a function to an argument, or to the items of a list or tuple of arrays."""
    if type(value) in (list, tuple) and any(isinstance(it, Cut | np.ndarray) for it in value[:64]):
        items = list(map(change, value))
        return value if all(map(operator.is_, items, value)) else type(value)(items)
    return change(value)


def with_arguments(call: Call, change: Callable[[Any], Any]) -> Call:
    """Return a call whose arguments are `replaced`."""
    keywords = {name: replaced(value, change) for name, value in call.keywords.items()}
    return Call(call.func, *[replaced(value, change) for value in call.args], **keywords)


def at(call: Call, rows: slice) -> Call:
    """Return the call for one block."""
    return with_arguments(call, lambda it: it.at(rows) if type(it) is Cut else rows if it is Rows else it)


def as_tuple(results: Any) -> tuple[Any, ...]:
    """Return a function's results, also if there is only one."""
    return results if isinstance(results, tuple) else (results,)


def blocks(node: dsm.Node, bounds: Sequence[int], rows: int) -> Iterator[slice]:
    """Yield the blocks of this rank's part.  Rank 0 shows its progress."""
    start, stop = bounds[node.rank : node.rank + 2]
    total = 0 if node.rank else stop - start
    with contextlib.closing(ProgressBar("computing", "", total, lambda done: f"{done / total:.0%}")) as bar:
        for first in range(start, stop, rows):
            yield slice(first, last := min(first + rows, stop))
            bar.advance(last - first)


@dataclasses.dataclass(slots=True)
class Task:
    """A call, and how the ranks divide it."""

    call: Call
    #: Where each rank's rows begin, followed by where the last ones end.
    bounds: list[int]
    #: The rows of a block.
    rows: int
    #: Shared arrays for the results.  Without any, the ranks return their results.
    outputs: tuple[Cut, ...] = ()
    #: Whether the function takes the outputs as ``out``.
    takes_out: bool = False
    #: Combines the results of two blocks.
    combine: Callable[[Any, Any], Any] | None = None
    #: False if the function only stores into its arguments.
    has_results: bool = True

    def __reduce__(self) -> Any:
        return Task, tuple(getattr(self, name) for name in self.__slots__)

    def run(self, rows: slice, results: list[Any]) -> None:
        """Compute one block, and store its results or add them to `results`."""
        call, outputs = at(self.call, rows), tuple(it.at(rows) for it in self.outputs)
        if outputs and self.takes_out:
            call(out=outputs if len(outputs) > 1 else outputs[0])
        elif outputs:
            for output, result in zip(outputs, as_tuple(call()), strict=True):
                write_block(output, result)
        elif self.combine and results:
            results[0] = self.combine(results[0], call())
        elif self.has_results:
            results.append(call())
        else:
            call()


def write_block(output: Array, result: Array) -> None:
    """Store a block's result, unless the values have given it another form than the sample's."""
    require(result.shape == output.shape and result.dtype == output.dtype)
    copying.assign(output, result)


def run_tasks(node: dsm.Node, tasks: Sequence[Task]) -> list[Any] | None:
    """Run this rank's blocks.  Like numpy, report a floating-point error only after all stores."""
    results: list[Any] = []
    errors: list[FloatingPointError] = []
    for task in tasks:
        for rows in blocks(node, task.bounds, task.rows):
            try:
                task.run(rows, results)
            except FloatingPointError as error:
                errors.append(error)
    return errors[:1] or results or None


def _exchanged(node: dsm.Node, array: Array | None, axis: int, parts: Sequence[slice]) -> list[Any]:
    """Send each rank a part of an array.  A shared array would travel by reference, so send copies."""
    if array is None:
        return node.alltoall([None] * node.size)
    pieces = (along(array, axis, it) for it in parts)
    return node.alltoall([it if rank == node.rank else it.copy("K") for rank, it in enumerate(pieces)])


def run_across(
    node: dsm.Node, task: Task, source: Cut, front: Spread, back: Spread | None
) -> list[Any] | None:
    """Run a call that needs the whole of the axis along which its operand is spread.

    In each round, the ranks exchange pieces so that each has a block of whole columns.  They return the
    results in the same way if the output is spread like `back`.  No page gets a second reader or writer.
    """
    assert source.axis is not None
    own, results = along(source.array, front.axis, front.parts[node.rank]), []
    if back:
        copying.prepare(along(task.outputs[0].array, back.axis, back.parts[node.rank]))
    for columns in _rounds(node, task.bounds, task.rows):
        block = np.concatenate(_exchanged(node, own, source.axis, columns), front.axis)
        result = _with_block(task.call, source, block)() if block.size else None
        if back:
            for at, piece in zip(columns, _exchanged(node, result, *back), strict=True):
                if piece is not None:
                    write_block(along(task.outputs[0].at(at), back.axis, back.parts[node.rank]), piece)
        elif result is not None and task.outputs:
            write_block(task.outputs[0].at(columns[node.rank]), result)
        elif result is not None:
            results.append(result)
    return results or None


def _with_block(call: Call, source: Cut, block: Array) -> Call:
    return with_arguments(call, lambda it: block if it is source else it)


def _rounds(node: dsm.Node, bounds: list[int], rows: int) -> Iterator[list[slice]]:
    """Yield one block for each rank, equally often on all ranks."""
    longest = max(stop - start for start, stop in itertools.pairwise(bounds))
    for common in blocks(node, [0] * (node.rank + 1) + [longest], rows):
        yield [
            slice(min(start + common.start, stop), min(start + common.stop, stop))
            for start, stop in itertools.pairwise(bounds)
        ]


def receive(node: dsm.Node, target: Array, axis: int, bounds: list[int]) -> None:
    """Copy `outgoing` into a shared array.  Each rank writes its own pages."""
    for parts in _rounds(node, bounds, max(1, ROUND * target.shape[axis] // target.size)):
        pieces = [] if node.rank else [along(outgoing[-1], axis, it) for it in parts]
        piece = node.scatter([None, *pieces[1:]] if pieces else None)
        copying.assign(along(target, axis, parts[node.rank]), pieces[0] if pieces else piece)
