"""Prepares the pandas frames of a shared object for stores.

pandas copies a *block* of columns on write while any view of that block exists.  So each column gets its own
block, and a view of one column does not affect stores to the others.  A frame that is a single block stays
one, because ``df.to_numpy()`` is then a view of the shared memory.  All of this happens after unpickling, so
it also applies to frames in older checkpoints.
"""

import importlib
import sys
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np


def prepare(objects: Callable[[], Iterable[object]]) -> None:
    """Rearrange the frames and series among `objects()`, which nothing else may use yet."""
    pandas = sys.modules.get("pandas")
    # Older versions do not copy on write by default, and cannot build a frame from blocks.
    if pandas is None or int(getattr(pandas, "__version__", "0").partition(".")[0]) < 3:
        return
    for each in objects():
        if issubclass(type(each), pandas.DataFrame):
            _prepare_frame(pandas, each)
        elif issubclass(type(each), pandas.Series):
            _prepare_series(pandas, each)


def _prepare_frame(pandas: Any, frame: Any) -> None:
    if frame.empty:
        return
    plain = pandas.DataFrame(frame)
    if (whole := _single_block(plain)) is not None:
        blocks = [(whole, np.arange(len(whole)))]
    else:
        blocks = [(_block_of(column), np.array([at])) for at, (_, column) in enumerate(plain.items())]
    build = importlib.import_module("pandas.api.internals").create_dataframe_from_blocks
    _replace(frame, build(blocks, plain.index, plain.columns))


def _prepare_series(pandas: Any, series: Any) -> None:
    if series.empty:
        return
    values = _values_of(series)[:]
    _replace(series, pandas.Series(values, series.index, values.dtype, series.name, copy=False))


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
    """Return a column in the form in which pandas keeps it."""
    values = column.array if column.dtype.kind in "mM" else _values_of(column)
    is_2d = isinstance(column.dtype, np.dtype) or type(values).__name__ in ("DatetimeArray", "PeriodArray")
    return values.reshape(1, -1) if is_2d else values
