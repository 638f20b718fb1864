"""The functions of `dsm.numpy` for the other file formats, and for objects that read them."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.errors import UsageError
from dsm.numpy import divided, job, memory
from dsm.numpy.divided import Divided
from dsm.numpy.replacement import replacement
from dsm.worker.files import formats, reading, writing
from dsm.worker.files.loading import check_path


def _is_large(shape: tuple[int, ...]) -> bool:
    return math.prod(shape) >= max(2, memory.threshold) and job.can_divide()


def loading(load_npy: Callable[..., Any]) -> Callable[..., Any]:
    """Extend `numpy.load` to the other formats of `Node.load`."""

    def load(file: Any, *args: Any, key: Any = None, **kwargs: Any) -> Any:
        if type(key) in (list, tuple):
            return {it: load(file, *args, key=it, **kwargs) for it in key}
        is_path = isinstance(file, str | os.PathLike) and not args and kwargs.keys() <= {"allow_pickle"}
        request = reading.request_for(check_path(file), key) if is_path else None
        if request is None:
            return load_npy(file, *args, **kwargs, **({} if key is None else {"key": key}))
        with request.open() as source:
            if not _is_large(source.shape):
                return reading.read_privately(request, source)
        return memory.own(job.node().load(request.path, key=key)).view(Divided)

    return replacement(load, np.load, "dsm.numpy", "load")


def _save(file: Any, arr: Any, *args: Any, key: str | None = None, like: Any = None, **kwargs: Any) -> None:
    is_path = isinstance(file, str | os.PathLike)
    if key is None and like is None and not (is_path and formats.creator_of(check_path(file))):
        return np.save(file, arr, *args, **kwargs)
    writing.save(job.node() if job.has_started() else None, check_path(file), arr, key, like)


save = replacement(_save, np.save, "dsm.numpy", "save")


def spread(value: Any) -> Any:
    """Return a divided copy of a large object that gives its values in slices; otherwise None."""
    if not (formats.objects.is_sliced(value) and _is_large(value.shape)):
        return None
    return memory.own(job.node().from_array(None, value)).view(Divided)


def from_xarray(data: Any) -> Any:
    """Read an xarray object, and return a copy whose large data variables are divided arrays.

    Parameters
    ----------
    data
        A ``Dataset`` or ``DataArray``, such as one from ``xarray.open_dataset``.  If it is still on disk, no
        process holds more than its own rows.  Coordinates stay ordinary arrays.

    Examples
    --------
    >>> tas = np.from_xarray(xarray.open_dataset("run.nc")).tas  # doctest: +SKIP
    """

    def values(variable: Any) -> Any:
        found = spread(variable)
        return divided.Arguments((), {}).adopt(np.array(variable.values)) if found is None else found

    if hasattr(data, "data_vars"):
        return data.copy(data={name: values(it.variable) for name, it in data.data_vars.items()}).load()
    if hasattr(data, "variable"):
        return data.copy(data=values(data.variable)).load()
    raise UsageError(f"cannot call from_xarray() with {type(data).__name__}. Pass a Dataset or a DataArray")
