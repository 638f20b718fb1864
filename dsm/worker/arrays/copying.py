"""Touches shared memory in scans, so that the shim reads ahead, and fills new memory with huge pages."""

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
    layout = target.dtype, target.strides, target.shape
    is_alike = type(values) is np.ndarray and (values.dtype, values.strides, values.shape) == layout
    if is_alike and target.nbytes > _FORWARD_BYTES and target.flags.forc:
        _one_per_page(target)[...] = _one_per_page(values)
    target[...] = values


def prepare(target: np.ndarray[Any, Any]) -> None:
    """Overwrite some items in a scan, before all are stored in another order."""
    if target.nbytes > _FORWARD_BYTES and target.flags.forc:
        _one_per_page(target)[...] = np.zeros((), target.dtype)


def fetched(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Return read-only values in C order, after this thread has read all their pages.  Avoid a copy."""
    items = array.ravel()
    items.flags.writeable = False
    _one_per_page(items.view(np.uint8)).copy()
    items[-1:].copy()
    return items.reshape(array.shape)


def _one_per_page(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    return array.ravel("K")[:: max(1, _PAGE_BYTES // array.itemsize)]
