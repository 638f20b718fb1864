"""`ArrayInfo`, the description of an array that `Node.arrays` returns."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from dsm.base.dtypes import decode_dtype
from dsm.base.public import public
from dsm.base.types import RegionInfo


@public
@dataclass(frozen=True)
class ArrayInfo:
    """Describes a named array.  `Node.arrays` returns these objects.

    Attributes
    ----------
    shape, dtype, order
        The same as in numpy; `order` is ``"C"`` or ``"F"``.
    nbytes
        Size in bytes, including the padding of aligned rows.
    consistency, page_size, home, align
        As in `Node.array`.
    region
        Number of the array's region.
    writer
        The only rank that may write to the array; None if all workers may.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    order: str
    nbytes: int
    consistency: str
    page_size: int
    home: str | int
    region: int
    writer: int | None = None
    align: str | None = None


def describe(region: RegionInfo) -> ArrayInfo:
    """Describe the array that `region` was created for."""
    options, layout = region.options, region.options.layout
    assert layout is not None
    return ArrayInfo(
        tuple(layout.shape),
        decode_dtype(layout.dtype),
        layout.order,
        options.nbytes,
        options.consistency,
        options.page_size,
        options.home,
        region.region,
        options.writer,
        layout.align,
    )
