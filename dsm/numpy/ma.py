"""`numpy.ma`, whose functions that mask an array leave it spread over the ranks.

They begin with a copy that numpy does not pass to the hooks of a subclass.  That copy would stay on rank 0,
and so would all later work on the masked array.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dsm.numpy import division
from dsm.numpy.divided import Divided
from dsm.numpy.replacement import replacement

#: Their ``copy`` applies only to the data.  That of `numpy.ma.fix_invalid` also protects the given mask.
_COPYING = (
    "masked_equal", "masked_greater", "masked_greater_equal", "masked_inside", "masked_invalid",
    "masked_less", "masked_less_equal", "masked_not_equal", "masked_outside", "masked_values", "masked_where",
)  # fmt: skip


def _dividing(name: str) -> Any:
    function = getattr(np.ma, name)

    def mask(*args: Any, **kwargs: Any) -> Any:
        if Divided not in map(type, (*args, *kwargs.values())):
            return function(*args, **kwargs)
        given = division.signature(function).bind(*args, **kwargs).arguments
        data = "a" if "a" in given else "x"
        if type(given[data]) is Divided and given.get("copy", True) is True:
            given |= {data: given[data].copy("K"), "copy": False}
        return function(**given)

    return replacement(mask, function, __name__, name)


globals().update({name: _dividing(name) for name in _COPYING})


def __getattr__(name: str) -> Any:
    return getattr(np.ma, name)


def __dir__() -> list[str]:
    return dir(np.ma)


__all__ = list(np.ma.__all__)
