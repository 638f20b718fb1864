"""Refuses masked values.  dsm stores no masks, so placeholders such as -999 would become data.

The module imports numpy only when it gets an array, because remote clients start without numpy.
"""

from __future__ import annotations

from collections import UserList, deque
from typing import TYPE_CHECKING, Any

from dsm.base.limits import MAX_DIMENSIONS
from dsm.errors import UsageError

if TYPE_CHECKING:
    import numpy as np

#: The sequences to search.  Others may be flat, or load their items on each access.
_CONTAINERS = (list, tuple, deque, UserList)


def check_unmasked(value: object, action: str) -> None:
    """Raise `UsageError` if an array, or a nested sequence of arrays, has masked values."""
    if _is_masked(value, MAX_DIMENSIONS):
        raise UsageError(
            f"cannot {action}: it has masked values, and dsm does not store masks. Replace them, as in "
            "a.filled(np.nan), or pass the data and the mask separately"
        )


def unmasked_array(value: Any, action: str) -> np.ndarray[Any, Any]:
    """Return ``numpy.asarray(value)``; raise `UsageError` if that would unmask a value."""
    import numpy as np

    check_unmasked(value, action)
    array = np.asanyarray(value)
    if array is not value:  # a netCDF variable, for example, converts itself to a masked array
        check_unmasked(array, action)
    return np.asarray(array)


def _is_masked(value: Any, depth: int) -> bool:
    # Both numpy and astropy have `filled`.  An attribute named mask could also be a field or a method.
    if hasattr(type(value), "filled"):
        import numpy as np

        return bool(np.count_nonzero(getattr(value, "mask", False)))
    if not depth or not isinstance(value, _CONTAINERS):
        return False
    kinds = {cls for cls in set(map(type, value)) if issubclass(cls, _CONTAINERS) or hasattr(cls, "filled")}
    return bool(kinds) and any(_is_masked(item, depth - 1) for item in tuple(value) if type(item) in kinds)
