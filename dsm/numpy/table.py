"""Lists the divided functions, each with its pattern.

A pattern gets the function, and the arguments that differ from its defaults, by name.  It raises an exception
if it cannot divide the call, if only because it lacks a parameter.  numpy then runs the call on rank 0.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy import fft, linalg

from dsm.numpy import creation, elements, indexing, lanes, products, reductions, sorting
from dsm.numpy.elements import LONG_BLOCK, each
from dsm.numpy.lanes import on_matrices
from dsm.numpy.reductions import folded

type Pattern = Callable[..., Any]


#: By the headings of the manual's table: each pattern with its functions.  With None, numpy's own function
#: consists of calls that are divided.
GROUPS: dict[str, list[tuple[Pattern | None, list[Any]]]] = {
    "new arrays": [
        (creation.constant, [np.empty, np.zeros, np.ones, np.full]),
        (creation.constant_like, [np.empty_like, np.zeros_like, np.ones_like, np.full_like]),
        (creation.array, [np.array]),
        (creation.arange, [np.arange]),
        (creation.linspace, [np.linspace]),
        (creation.meshgrid, [np.meshgrid]),
        (creation.load, [np.load]),
        (creation.save, [np.save]),
    ],
    "element by element": [
        (elements.where, [np.where]),
        (each("a", "a_min", "a_max", "min", "max"), [np.clip]),
        (each("a"), [np.round, np.around]),
        (each("x"), [np.sinc, np.nan_to_num, np.digitize]),
        (each("z"), [np.angle]),
        (each("a", "b", "rtol", "atol"), [np.isclose]),
        (each("*condlist", "*choicelist", "default"), [np.select]),
        (each("x", block=LONG_BLOCK), [np.interp]),
        (each("*multi_index"), [np.ravel_multi_index]),
        (elements.converted, [np.copy]),
        (elements.copy_to, [np.copyto]),
        (elements.concatenate, [np.concatenate]),
        (elements.roll, [np.roll]),
        (elements.shift_frequencies, [fft.fftshift, fft.ifftshift]),
        (elements.pad, [np.pad]),
        (None, [np.astype, np.stack, np.hstack, np.vstack, np.column_stack, np.append, np.diff, np.gradient]),
    ],
    "partial results": [
        (None, [np.sum, np.prod, np.min, np.max, np.ptp, np.any, np.all, np.mean, np.average, np.allclose]),
        (None, [np.cumsum, np.cumprod]),
        (reductions.variance, [np.var, np.std, np.nanvar, np.nanstd]),
        (folded(np.add), [np.nansum, np.count_nonzero]),
        (folded(np.multiply), [np.nanprod]),
        (reductions.nan_extreme, [np.nanmin, np.nanmax]),
        (reductions.nan_mean, [np.nanmean]),
        (reductions.position, [np.argmin, np.argmax, np.nanargmin, np.nanargmax]),
        (reductions.bincount, [np.bincount]),
        (reductions.histogram, [np.histogram]),
        (reductions.histogram2d, [np.histogram2d]),
        (reductions.norm, [linalg.norm]),
        (products.cov, [np.cov]),
        (None, [np.corrcoef]),
    ],
    "along the other axes": [
        (lanes.on_axis, [fft.fft, fft.ifft, fft.rfft, fft.irfft, np.partition, np.argpartition]),
        (
            lanes.transform,
            [fft.fft2, fft.ifft2, fft.rfft2, fft.irfft2, fft.fftn, fft.ifftn, fft.rfftn, fft.irfftn],
        ),
        (on_matrices(2), [linalg.inv, linalg.solve, linalg.cholesky, linalg.pinv, linalg.matrix_power]),
        (on_matrices(1), [linalg.eigvalsh]),
        (on_matrices(1, 2), [linalg.eigh]),
        (on_matrices(0), [linalg.det]),
        (on_matrices(0, 0), [linalg.slogdet]),
        (lanes.cross, [np.cross]),
    ],
    "products": [
        (products.dot, [np.dot]),
        (products.inner, [np.inner]),
        (products.vdot, [np.vdot]),
        (products.outer, [np.outer]),
        (products.tensordot, [np.tensordot]),
        (products.einsum, [np.einsum]),
        (products.qr, [linalg.qr]),
        (products.svd, [linalg.svd]),
        (products.lstsq, [linalg.lstsq]),
    ],
    "gather and scatter": [
        (indexing.nonzero, [np.nonzero]),
        (None, [np.flatnonzero, np.argwhere]),
        (indexing.take, [np.take]),
        (indexing.take_along_axis, [np.take_along_axis]),
        (each("v", block=LONG_BLOCK), [np.searchsorted]),
        (each("element", block=4 * LONG_BLOCK), [np.isin]),
    ],
    "sorting": [
        (sorting.sort, [np.sort, np.argsort]),
        (sorting.unique, [np.unique]),
        (
            sorting.quantile,
            [np.median, np.quantile, np.percentile, np.nanmedian, np.nanquantile, np.nanpercentile],
        ),
    ],
}
PATTERNS: dict[Any, Pattern] = {
    function: pattern
    for group in GROUPS.values()
    for pattern, functions in group
    if pattern
    for function in functions
}
#: By the method of a ufunc.
UFUNC_PATTERNS: dict[str, Pattern] = {
    "__call__": elements.call_ufunc,
    "outer": elements.call_outer,
    "reduce": reductions.call_reduce,
    "accumulate": reductions.call_accumulate,
    "at": indexing.call_at,
}
#: The methods of an array that numpy does not pass to the hooks of a subclass.
METHODS = (
    "argmax", "argmin", "argpartition", "argsort", "choose", "compress", "dot", "nonzero", "repeat", "round",
    "searchsorted", "std", "take", "var",
)  # fmt: skip
