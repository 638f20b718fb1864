"""Keeps pandas from rewriting a whole column after a store to some of its rows.

pandas keeps columns of one dtype in a two-dimensional *block*.  ``df.loc[row, "x"] = 1`` often stores into
the column, and then assigns the column to its own place in the block.  That reads and writes every item, and
so undoes the concurrent stores of other workers.  This module skips an assignment of a column to itself.
"""

import functools
import warnings
from typing import Any

from dsm.worker.compat.import_hooks import when_imported


def install() -> None:
    """Patch pandas, whether it is imported before or after this call."""
    when_imported(["pandas.core.internals.blocks"], _patch)


def _patch(module: Any) -> None:
    try:
        original = module.Block.set_inplace
    except AttributeError as error:
        warnings.warn(
            "df.loc may undo other workers' stores to a shared frame: dsm does not support this version of "
            f"pandas ({error!r}). Store with df.at, or under a lock",
            RuntimeWarning,
            stacklevel=1,
        )
        return

    @functools.wraps(original)
    def set_inplace(self: Any, locs: Any, values: Any, copy: bool = False) -> None:
        if copy or not _is_in_place(self.values, locs, values):
            original(self, locs, values, copy)

    module.Block.set_inplace = set_inplace


def _is_in_place(block: Any, locs: Any, values: Any) -> bool:
    """Return whether `values` is the very column that ``block[locs]`` selects."""
    block, values = getattr(block, "_ndarray", block), getattr(values, "_ndarray", values)  # unwrap dates
    columns = range(len(block))[locs] if isinstance(locs, slice) else locs
    if block.ndim != 2 or values.shape != (1, block.shape[1]) or len(columns) != 1:
        return False
    return bool(block[columns[0]].__array_interface__ == values[0].__array_interface__)
