"""Copies into shared memory that may be new, in a way that lets the shim fill it with huge pages."""

from __future__ import annotations

from typing import Any

import numpy as np

_PAGE_BYTES = 4096
#: memcpy copies less than this forward.
_FORWARD_BYTES = 1 << 19


def assign(target: np.ndarray[Any, Any], values: Any) -> None:
    """Do ``target[...] = values``.  The arrays must be the same or have no common item.

    If both have the same offset in their pages, memcpy may run backward.  The shim would not recognize that
    scan, and new memory would take three times as long.  So first copy one item of each page.
    """
    is_alike = type(values) is np.ndarray and (values.dtype, values.strides, values.shape) == (
        target.dtype,
        target.strides,
        target.shape,
    )
    if is_alike and target.nbytes > _FORWARD_BYTES and target.flags.forc:
        step = max(1, _PAGE_BYTES // target.itemsize)
        target.ravel("K")[::step] = values.ravel("K")[::step]
    target[...] = values
