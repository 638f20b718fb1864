"""Prepares the pandas frames of a shared object for stores, and warns when a store goes to a private copy.

pandas copies a *block* of columns on write while any view of that block exists.  So each column gets its own
block, and a view of one column does not affect stores to the others.  A frame that is a single block stays
one, because ``df.to_numpy()`` is then a view of the shared memory.  All of this happens after unpickling, so
it also applies to frames in older checkpoints.

pandas has no hook for stores.  But a frame drops the array object that dsm gave it when a store replaces the
array with a copy, and a finalizer notices that.  It misses a store if a view holds the same object, or if
pandas has swapped the object for a view before.
"""

from __future__ import annotations

import importlib
import inspect
import io
import operator
import sys
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from dsm import _native
from dsm.worker.arrays.pickling import ArrayPickler

#: The packages between a program's store and the finalizer.
_CALLED_PACKAGES = "pandas", "weakref", "dsm"
_REPLACED = (
    "pandas has replaced it with a private copy, because the store assigns a whole column or a view such as "
    "s = df['x'] exists. Call df = node.open({name!r}) again, and then store with df.loc"
)
_PRIVATE = "each worker has its own copy of text and objects. Use numbers or a categorical column"


def prepare(objects: Callable[[], Iterable[object]], name: str | None) -> None:
    """Rearrange and watch the frames and series among `objects()`, which nothing else may use yet."""
    pandas = sys.modules.get("pandas")
    # Older versions do not copy on write by default, and cannot build a frame from blocks.
    if pandas is None or int(getattr(pandas, "__version__", "0").partition(".")[0]) < 3:
        return
    for each in objects():
        if issubclass(type(each), pandas.DataFrame):
            _prepare_frame(pandas, each, name)
        elif issubclass(type(each), pandas.Series):
            _prepare_series(pandas, each, name)


def _prepare_frame(pandas: Any, frame: Any, name: str | None) -> None:
    if frame.empty:
        return
    plain = pandas.DataFrame(frame)
    if (whole := _single_block(plain)) is not None:
        blocks = [(whole, np.arange(len(whole)))]
    else:
        blocks = [(_block_of(column), np.array([at])) for at, (_, column) in enumerate(plain.items())]
    build = importlib.import_module("pandas.api.internals").create_dataframe_from_blocks
    _replace(frame, build(blocks, plain.index, plain.columns))
    for values, places in blocks:
        _Watch(frame, values, places, name)


def _prepare_series(pandas: Any, series: Any, name: str | None) -> None:
    if series.empty:
        return
    values = _values_of(series)[:]
    _replace(series, pandas.Series(values, series.index, values.dtype, series.name, copy=False))
    _Watch(series, values, (), name)


def _replace(obj: Any, new: Any) -> None:
    """Replace the contents in place, because other parts of the shared object refer to `obj`."""
    new.attrs, new.flags.allows_duplicate_labels = obj.attrs, obj.flags.allows_duplicate_labels
    type(new).__setstate__(obj, new.__getstate__())


def _single_block(frame: Any) -> Any:
    """Return a writable view of all columns if they are one array; otherwise None."""
    first, *others = set(frame.dtypes)
    if others or frame.shape[1] == 1 or not isinstance(first, np.dtype):
        return None
    whole = frame.to_numpy().T
    if not np.may_share_memory(whole, _values_of(frame.iloc[:, 0])):
        return None
    whole.flags.writeable = True
    return whole


def _values_of(series: Any) -> Any:
    return np.asarray(series.array) if isinstance(series.dtype, np.dtype) else series.array


def _block_of(column: Any) -> Any:
    """Return a column in the form in which pandas keeps it, so that pandas holds on to this very object."""
    values = column.array if column.dtype.kind in "mM" else _values_of(column)
    is_2d = isinstance(column.dtype, np.dtype) or type(values).__name__ in ("DatetimeArray", "PeriodArray")
    return values.reshape(1, -1) if is_2d else values


class _Watch:
    """Warns if a store to a frame or series drops `values`, which holds the columns at these `places`."""

    def __init__(self, owner: Any, values: Any, places: Any, name: str | None) -> None:
        self._owner, self._places, self._name = weakref.ref(owner), places, name
        pandas = sys.modules["pandas"]
        is_text = isinstance(values.dtype, pandas.StringDtype | pandas.ArrowDtype) or values.dtype == object
        #: An empty view of private columns.  It makes the first store copy them, which drops `values`.
        self._view = None
        if is_text:
            self._view = owner.iloc[:0, places[0]] if owner.ndim == 2 else owner.iloc[:0]
        self._axes = owner.axes
        weakref.finalize(values, self._dropped).atexit = False

    def _columns(self, owner: Any) -> Iterator[tuple[str, Any]]:
        if owner.ndim == 1:
            yield "a series", owner
            return
        for at in owner.columns.get_indexer_for(self._axes[1][self._places]):
            if at >= 0:
                yield f"column {owner.columns[at]!r}", owner.iloc[:, at]

    def _dropped(self) -> None:
        caller, level, method = inspect.currentframe(), 1, ""
        while caller and caller.f_globals.get("__name__", "").partition(".")[0] in _CALLED_PACKAGES:
            method, level, caller = caller.f_code.co_name, level + 1, caller.f_back
        if method != "__setitem__" or (owner := self._owner()) is None:
            return
        # Some stores only replace all arrays with views.  For text, only the frame's new axes reveal that.
        if self._view is not None and owner.ndim == 2 and any(map(operator.is_not, owner.axes, self._axes)):
            return
        if part := next((part for part, column in self._columns(owner) if not _is_shared(column)), None):
            reason = _REPLACED.format(name=self._name) if self._view is None else _PRIVATE
            message = f"other workers will not see this store to {part} of {self._name!r}: {reason}"
            warnings.warn(message, RuntimeWarning, stacklevel=level)


def _is_shared(column: Any) -> bool:
    """Find a column's arrays by pickling it, because extension arrays do not expose them."""
    pickler = ArrayPickler(io.BytesIO())
    pickler.dump(column.array[:1])
    return any(_native.region_find(array.ctypes.data) for array in pickler.arrays)
