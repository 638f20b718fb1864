"""Converts an index to the addresses of the items that it selects, without reading the array.

`locate` does that for announcements, remote access, `Node.take` and `Node.add_at`.  The memory that it needs
depends on the index, never on the size of the array.
"""

import contextlib
import itertools
import operator
from collections.abc import Iterator
from types import EllipsisType
from typing import Any, NamedTuple

import numpy as np

type Array = np.ndarray[Any, Any]
#: A length, and a stride in bytes.
type Axis = tuple[int, int]

_BASIC = slice | EllipsisType | None


class Runs(NamedTuple):
    """Runs of consecutive items that all have the same length."""

    #: The address of each run.
    starts: Array
    items: int

    def addresses(self, itemsize: int) -> Array:
        """Return the address of each item."""
        return np.add.outer(self.starts, np.arange(self.items) * itemsize).ravel()


class Selection(NamedTuple):
    """The items of ``array[index]``: a strided view at each position of the index's arrays."""

    #: The address of each view.  It has the shape to which the index's arrays broadcast.
    starts: Array
    #: The axes of one view.
    axes: list[Axis]
    #: How many of them come before the axes of `starts` in the result.
    place: int

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the result."""
        lengths = [length for length, _ in self.axes]
        return (*lengths[: self.place], *self.starts.shape, *lengths[self.place :])

    def runs(self, itemsize: int) -> Runs:
        """Return the items in the C order of the result."""
        starts, inner, items = self.starts.ravel(), self.axes[self.place :], 1
        if 0 in self.shape:
            return Runs(starts[:0], 1)
        while inner and (inner[-1][0] == 1 or inner[-1][1] == items * itemsize):
            items *= inner.pop()[0]
        for length, stride in inner:
            starts = np.add.outer(starts, np.arange(length) * stride).ravel()
        for length, stride in reversed(self.axes[: self.place]):
            starts = np.add.outer(np.arange(length) * stride, starts).ravel()
        return Runs(starts, items)


def address_of(array: Array) -> int:
    """Return the address of an array's first item."""
    return int(array.__array_interface__["data"][0])


def locate(array: Array, index: Any) -> Selection | None:
    """Return the items of ``array[index]``; None for an invalid index, and for some empty ones."""
    try:
        return _locate(array, index if isinstance(index, tuple) else (index,))
    except IndexError, ValueError, TypeError, OverflowError:
        return None


def _locate(array: Array, items: tuple[Any, ...]) -> Selection:
    advanced = {at: _convert(item) for at, item in enumerate(items) if not isinstance(item, _BASIC)}
    named, ellipses = 0, 0
    for at, item in enumerate(items):
        is_mask = at in advanced and advanced[at].dtype.kind == "b"
        named += advanced[at].ndim if is_mask else item is not None and item is not ...
        ellipses += item is ...
    if named > array.ndim or ellipses > 1:
        raise IndexError
    remaining = zip(array.shape, array.strides, strict=True)
    starts: Any = address_of(array)
    axes: list[Axis] = []
    place = 0
    for at, item in enumerate(items):
        if at in advanced:
            starts, place = starts + _offsets(advanced[at], remaining), len(axes)
        elif item is None:
            axes.append((1, 0))
        elif item is ...:
            axes += itertools.islice(remaining, array.ndim - named)
        else:
            length, stride = next(remaining)
            chosen = range(length)[item]
            starts = starts + chosen.start * stride if chosen.start else starts
            axes.append((len(chosen), chosen.step * stride if len(chosen) > 1 else 0))
    # numpy moves the axes of the index's arrays to the front if other items separate these arrays.
    is_adjacent = place and max(advanced) - min(advanced) < len(advanced)
    return Selection(np.asarray(starts), [*axes, *remaining], place if is_adjacent else 0)


def _convert(item: Any) -> Array:
    """Return a mask, or a private copy of positions.  Another worker may be changing the original."""
    if not isinstance(item, bool | np.bool_) and not getattr(item, "ndim", 0):
        with contextlib.suppress(TypeError):
            return np.array(operator.index(item), np.int64)
    given = np.asarray(item)
    if given.dtype.kind not in "biu":
        raise IndexError
    return given if given.dtype.kind == "b" else given.astype(np.int64, order="C")


def _offsets(item: Array, axes: Iterator[Axis]) -> Any:
    """Return the offsets in bytes that a mask or positions select, and consume their axes."""
    if item.dtype.kind == "b":
        covered = list(itertools.islice(axes, item.ndim))
        if item.shape != tuple(length for length, _ in covered):
            raise IndexError
        if not covered:
            return np.zeros(int(item), np.int64)
        return sum(positions * stride for positions, (_, stride) in zip(item.nonzero(), covered, strict=True))
    length, stride = next(axes)
    unsigned = item.view(np.uint64)
    if unsigned.item(unsigned.argmax()) >= length:  # or negative
        if item.min() < -length or item.max() >= length:
            raise IndexError
        item %= length
    item *= stride
    return item
