"""numpy, with large arrays spread over the ranks of a job.

::

    import dsm.numpy as np

    u = np.zeros((20_000, 20_000))        # starts a job, unless `dsm.start` has done so
    u[1:-1] = (u[:-2] + u[2:]) / 2        # each rank computes its rows

This module has all of numpy's names, `map_blocks` and `from_xarray`.  A large result is a subclass of
`numpy.ndarray` in shared memory.  A call on it runs immediately: as a parallel call if it is divided, and
otherwise on rank 0.
"""

from __future__ import annotations

import importlib as _importlib
import sys as _sys
from typing import TYPE_CHECKING, Any

import numpy as _numpy

from dsm import starter as _starter
from dsm.numpy import job, names
from dsm.numpy.files import from_xarray as from_xarray
from dsm.numpy.filters import map_blocks as map_blocks

if TYPE_CHECKING:
    from numpy import *  # noqa: F403
else:
    __all__ = [*_numpy.__all__, "from_xarray", "map_blocks"]

globals().update(names.REPLACED)
_sys.meta_path.insert(0, names.Submodules())


def __getattr__(name: str) -> Any:
    """Return numpy's own object."""
    found = _importlib.import_module(f"{__name__}.{name}") if name in names.MODULES else getattr(_numpy, name)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    """Return numpy's names."""
    return [*dir(_numpy), "from_xarray", "map_blocks"]


# A launcher runs the script on every rank, but only rank 0 may continue.
if _starter.is_rank() and job.can_divide():
    job.node()
