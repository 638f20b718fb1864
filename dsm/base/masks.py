"""Refuses masked values.  A plain array has no mask, so placeholders such as -999 would become data.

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


def check_unmasked(value: object, action: str, advice: str = "") -> None:
    """Raise `UsageError` if an array, or a nested sequence of arrays, has masked values.

    `advice` is appended to the message.
    """
    if _is_masked(value, MAX_DIMENSIONS):
        raise UsageError(
            f"cannot {action}: it has masked values, and a plain array has no mask. Replace them, as in "
            f"a.filled(np.nan), or pass the data and the mask separately{advice}"
        )


def unmasked_array(value: Any, action: str, advice: str = "") -> np.ndarray[Any, Any]:
    """Return ``numpy.asarray(value)``; raise `UsageError` if that would unmask a value."""
    import numpy as np

    check_unmasked(value, action, advice)
    array = np.asanyarray(value)
    if array is not value:  # a netCDF variable, for example, converts itself to a masked array
        check_unmasked(array, action, advice)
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
