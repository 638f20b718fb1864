"""`map_blocks`: the program's own function on the blocks of an array."""

from collections.abc import Callable
from typing import Any

import numpy as np

import dsm
from dsm.base import arguments
from dsm.errors import UsageError
from dsm.numpy import blocks, division, job, memory
from dsm.numpy.divided import Arguments
from dsm.numpy.elements import LONG_BLOCK
from dsm.numpy.job import Array

#: A block has this many times more rows than its halo, whose rows are computed twice.
_HALOS = 32


def map_blocks(function: Callable[..., Any], *arrays: Any, halo: int = 0) -> Array:
    """Call a function on blocks of the first axis, and return the joined results.

    This equals ``function(*arrays)`` if each row of the result depends only on the rows at most `halo` away.
    The rules of `Node.parallel` apply to the function.  It also runs once on a few rows, to find the dtype.

    Parameters
    ----------
    function
        It takes a read-only block of each array, and returns an array with as many rows.
    *arrays
        They must have the same length.
    halo
        The number of further rows that a block gets on each side, except at the ends of the array.

    Raises
    ------
    UsageError
        The lengths differ, or the function's results differ in their dtype or other axes.

    Examples
    --------
    >>> np.map_blocks(lambda a: scipy.ndimage.gaussian_filter(a, 2), volume, halo=8)  # doctest: +SKIP
    """
    if not callable(function):
        raise UsageError(
            f"cannot call map_blocks() with {type(function).__name__} first. Pass the function first"
        )
    halo = arguments.check_count(halo, "halo", 0, np.iinfo(np.intp).max)
    given = Arguments(arrays, {})
    plain = [np.asarray(it) for it in given.args]
    if len({it.shape[:1] for it in plain}) != 1 or not plain[0].ndim:
        raise UsageError(
            f"cannot call map_blocks() with the shapes {[it.shape for it in plain]}. Pass arrays with the "
            "same length, and let the function capture other values"
        )
    length = len(plain[0])
    if not (any(map(memory.is_large, plain)) and job.can_divide()) or any(it.dtype.hasobject for it in plain):
        return _block(function, plain, slice(0, length), halo)
    with job.noting_warnings(), np.errstate(all="ignore"):
        sample = _block(function, plain, slice(0, min(length, 2)), halo)
    if sample.dtype.hasobject or not sample.size:
        return _block(function, plain, slice(0, length), halo)
    out, _ = memory.allocate((length, *sample.shape[1:]), sample.dtype, along=0)
    rows = max(1, _HALOS * halo, LONG_BLOCK * length // max(it.size for it in plain))
    job.run(
        _run, list(map(division.shared, plain)), out, memory.even_bounds(length), rows, halo, user=function
    )
    return given.adopt(out, is_new=True)  # type: ignore[no-any-return]


def _block(function: Callable[..., Any], arrays: list[Array], rows: slice, halo: int) -> Array:
    width = 2 * halo + 1  # a filter may need its whole window, even at the ends
    start = max(0, min(rows.start - halo, len(arrays[0]) - width))
    views = [it[start : max(rows.stop + halo, width)] for it in arrays]
    for view in views:  # a store could reach the halo of another block
        view.flags.writeable = False
    result = np.asarray(function(*views))
    if result.shape[:1] != views[0].shape[:1]:
        raise UsageError(
            f"cannot join the results of map_blocks(): the function has returned the shape {result.shape} "
            f"for {len(views[0])} rows. Return one row for each input row, or use node.parallel_for"
        )
    return result[rows.start - start : rows.stop - start]


def _run(
    node: dsm.Node, arrays: list[Array], out: Array, bounds: list[int], rows: int, halo: int, function: Any
) -> None:
    for block in blocks.blocks(node, bounds, rows):
        result = _block(function, arrays, block, halo)
        if (result.dtype, result.shape[1:]) != (out.dtype, out.shape[1:]):
            raise UsageError(
                f"cannot join the results of map_blocks(): one has {result.dtype} rows of shape "
                f"{result.shape[1:]}, and another {out.dtype} rows of shape {out.shape[1:]}. "
                "Return the same dtype and shape for all rows"
            )
        out[block] = result
