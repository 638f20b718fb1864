"""The names of numpy that `dsm.numpy` replaces, and the import of its other modules through this package."""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import math
import sys
import types
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.numpy import divided, division, files, job, memory
from dsm.numpy.divided import Arguments, Divided
from dsm.numpy.replacement import replacement

_PREFIX = "dsm.numpy."
#: The modules of numpy that this package has its own version of.
MODULES = "ma", "random"
#: numpy runs these, and their large results are spread afterwards.
_SPREAD = (
    "block", "column_stack", "concatenate", "diag", "eye", "fromfile", "fromfunction", "fromiter",
    "genfromtxt", "geomspace", "hstack", "identity", "indices", "kron", "loadtxt", "logspace", "repeat",
    "stack", "tile", "tri", "vstack",
)  # fmt: skip
#: The functions that only convert an array, and the memory order that each gives.
_ORDERS = {"asarray": "K", "asanyarray": "K", "ascontiguousarray": "C", "asfortranarray": "F"}


def _product(shape: Any = None, *_: Any, **__: Any) -> Any:
    return math.prod(shape) if type(shape) in (tuple, list) else shape


def _length(start: Any = None, stop: Any = None, step: Any = 1, *_: Any, **options: Any) -> Any:
    return (start if stop is None else stop - start) / step


#: For each function that may create a large array without getting one: a quick estimate of the result's size.
_SIZES: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("empty", "zeros", "ones", "full"), _product),
    "arange": _length,
    "linspace": lambda start, stop, num=50, *_, **__: num,
    "array": lambda object, *_, **__: object.size if isinstance(object, np.ndarray) else 0,
    "meshgrid": lambda *vectors, **_: math.prod(map(np.size, vectors)),
    "outer": lambda a, b, *_, **__: np.size(a) * np.size(b),
    "load": lambda *_, **__: math.inf,
    **dict.fromkeys(_SPREAD, lambda *_, **__: 0),
}


def _creating(name: str) -> Callable[..., Any]:
    function, estimate = getattr(np, name), _SIZES[name]

    def create(*args: Any, **kwargs: Any) -> Any:
        try:
            is_small = estimate(*args, **kwargs) < memory.threshold
        except Exception:  # numpy reports what is wrong
            is_small = True
        if is_small is not True and is_small is not np.True_:
            return divided.create(function, args, kwargs)
        result = function(*args, **kwargs)
        if type(result) is np.ndarray and result.size >= memory.threshold:
            return Arguments(args, kwargs).adopt(result)
        return result

    return replacement(create, function, "dsm.numpy", name)


def _viewing(name: str, order: str) -> Callable[..., Any]:
    """Wrap a function that returns the array itself if it can.  A private one then stays private."""
    function = getattr(np, name)

    def convert(a: Any, *args: Any, **kwargs: Any) -> Any:
        if type(a) is Divided and a.ndim and len(args) + len(kwargs) <= 1 and kwargs.keys() <= {"dtype"}:
            dtype = args[0] if args else kwargs.get("dtype")
            return a.astype(a.dtype if dtype is None else dtype, order, copy=False)
        if not isinstance(a, np.ndarray | list) and not hasattr(a, "dims") and not args and not kwargs:
            a = a if (found := files.spread(a)) is None else found  # xarray's objects can return a view
        result = function(a, *args, **kwargs)
        if type(result) is not np.ndarray or not memory.is_large(result):
            return result
        if not job.region_of(result):
            return Arguments((a,), {}).adopt(result)
        return a if type(a) is Divided and division.is_same(result, a) else result.view(Divided)

    return replacement(convert, function, "dsm.numpy", name)


REPLACED = {name: _creating(name) for name in _SIZES}
REPLACED["load"] = files.loading(REPLACED["load"])
REPLACED["save"] = files.save
REPLACED |= {name: _viewing(name, order) for name, order in _ORDERS.items()}


class Submodules(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Makes ``import dsm.numpy.linalg`` give `numpy.linalg`, and so on."""

    def find_spec(self, name: str, *_: Any, **__: Any) -> importlib.machinery.ModuleSpec | None:
        """Accept the modules that numpy has and this package lacks."""
        if not name.startswith(_PREFIX) or name == __name__ or name.removeprefix(_PREFIX) in MODULES:
            return None
        try:
            found = importlib.util.find_spec(name.removeprefix("dsm."))
        except ImportError:
            return None
        return found and importlib.machinery.ModuleSpec(name, self)

    def exec_module(self, module: types.ModuleType) -> None:
        """Replace the new module."""
        sys.modules[module.__name__] = importlib.import_module(module.__name__.removeprefix("dsm."))
