"""Divides a range or an array's axis among the ranks (`Node.part`)."""

import math
import sys
from collections.abc import Sized
from typing import Any, SupportsIndex

import numpy as np

from dsm.base import arguments
from dsm.errors import UsageError
from dsm.worker.arrays.paging import region_of
from dsm.worker.arrays.regions import RegionTable

#: A border moves by at most 1/`_SLACK_PARTS` of a part.
_SLACK_PARTS = 100


def part(regions: RegionTable, what: Any, axis: SupportsIndex, rank: SupportsIndex, size: int) -> slice:
    """Return the slice of `rank` in a job of `size` ranks."""
    shape = shape_of(what)
    axis = checked_axis(shape, axis)
    rank, length = arguments.check_count(rank, "rank", 0, size - 1), shape[axis]
    first, period = _page_borders(regions, what, axis)

    def border(before: int) -> int:
        even = length * before // size
        aligned = first + (even - first + period // 2) // period * period
        is_near = abs(aligned - even) * _SLACK_PARTS <= length // size
        return aligned if is_near and 0 < before < size else even

    return slice(border(rank), border(rank + 1))


def checked_axis(shape: tuple[int, ...], given: SupportsIndex) -> int:
    """Return an axis of the shape."""
    axis = arguments.check_int64(given, "axis")
    if not -len(shape) <= axis < len(shape):
        raise UsageError(
            f"cannot divide axis {axis} of the shape {shape}. Pass an axis from 0 to {len(shape) - 1}"
        )
    return axis


def shape_of(what: Any) -> tuple[int, ...]:
    """Return the shape of an array, a sequence or an integer length."""
    if isinstance(what, tuple) and what and all(isinstance(each, int) for each in what):
        raise UsageError(
            f"cannot divide {arguments.short_repr(what)}: it could be a shape or a sequence. Pass a length"
        )
    shape = getattr(what, "shape", None)
    if shape is None and isinstance(what, Sized) and not isinstance(what, str):
        return (len(what),)
    return tuple(arguments.check_count(each, "the length", 0, sys.maxsize) for each in shape or (what,))


def _page_borders(regions: RegionTable, what: Any, axis: int) -> tuple[int, int]:
    """Return (first, period) such that a page begins at each index ``first + k * period``; else (0, 1)."""
    found = region_of(what, regions) if isinstance(what, np.ndarray) and what.ndim else None
    if found is None:
        return 0, 1
    (region, offset), stride = found, what.strides[axis]
    common = math.gcd(stride, region.page_size)
    if offset % common >= abs(stride):
        return 0, 1
    # The offset is rounded down because a view may omit the first columns, as in ``a[:, 1:]``.
    period = region.page_size // common
    first = -(offset // common) * pow(abs(stride) // common, -1, period) % period
    return first if stride > 0 else what.shape[axis] - first, period
