"""`ReadOnlyArray`, the class of a shared array in processes other than its writer.

numpy's ``writeable`` flag is what stops a store, and page protection stops code that ignores the flag.  This
class only improves the error: numpy's own message cannot name the array.  Views keep the class, while copies
and results are plain arrays.  Where numpy passes the class on to a copy anyway, the copy is writable.
"""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm import _native
from dsm.worker.runtime import region_labels

#: Functions that store into their first argument, and that argument's name.
_IN_PLACE: dict[object, str] = {
    np.copyto: "dst",
    np.fill_diagonal: "a",
    np.place: "arr",
    np.put: "a",
    np.put_along_axis: "arr",
    np.putmask: "a",
}


def _check_store(target: object) -> None:
    if isinstance(target, ReadOnlyArray) and not target.flags.writeable:
        found = _native.region_find(target.__array_interface__["data"][0])
        if found is not None:
            raise region_labels.store_refused(found[0])


def _plain(value: Any) -> Any:
    return value.view(np.ndarray) if isinstance(value, ReadOnlyArray) else value


def _plain_options(options: dict[str, Any]) -> dict[str, Any]:
    """Check ``out=``, and return keyword arguments that do not dispatch to this class again."""
    out = options.get("out")
    for target in out if isinstance(out, tuple) else (out,):
        _check_store(target)
    plain = {name: _plain(value) for name, value in options.items()}
    return plain | {"out": tuple(map(_plain, out))} if isinstance(out, tuple) else plain


def _storing(method: Callable[..., Any]) -> Any:
    @functools.wraps(method)
    def checked(self: ReadOnlyArray, *args: Any, **options: Any) -> Any:
        _check_store(self)
        return method(self, *args, **options)

    return checked


def _copying(method: Callable[..., Any]) -> Any:
    @functools.wraps(method)
    def on_plain(self: ReadOnlyArray, *args: Any, **options: Any) -> Any:
        return method(_plain(self), *args, **_plain_options(options))

    return on_plain


class ReadOnlyArray(np.ndarray[Any, Any]):
    """A shared array that this process can only read.  A store raises `dsm.NotPermittedError`."""

    __array_priority__ = -1.0  # results such as that of np.concatenate are plain arrays

    __setitem__ = _storing(np.ndarray.__setitem__)
    fill = _storing(np.ndarray.fill)
    partition = _storing(np.ndarray.partition)
    put = _storing(np.ndarray.put)
    setfield = _storing(np.ndarray.setfield)
    sort = _storing(np.ndarray.sort)

    __copy__ = _copying(np.ndarray.__copy__)
    __deepcopy__ = _copying(np.ndarray.__deepcopy__)
    __reduce__ = _copying(np.ndarray.__reduce__)
    __reduce_ex__ = _copying(np.ndarray.__reduce_ex__)
    __repr__ = _copying(np.ndarray.__repr__)
    argsort = _copying(np.ndarray.argsort)
    astype = _copying(np.ndarray.astype)
    copy = _copying(np.ndarray.copy)
    dot = _copying(np.ndarray.dot)
    flatten = _copying(np.ndarray.flatten)
    take = _copying(np.ndarray.take)

    def __getitem__(self, index: Any) -> Any:
        item = np.ndarray.__getitem__(self, index)
        return _plain(item) if type(item) is ReadOnlyArray and item.flags.writeable else item

    def setflags(self, write: Any = None, align: Any = None, uic: Any = None) -> None:
        if write:
            _check_store(self)
        super().setflags(write=write, align=align, uic=uic)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        if method == "at":  # numpy ignores the flag here
            _check_store(inputs[0])
        return getattr(ufunc, method)(*map(_plain, inputs), **_plain_options(options))

    def __array_function__(self, function: Any, types: Any, args: Any, options: Any) -> Any:
        if function in _IN_PLACE:
            _check_store(args[0] if args else options.get(_IN_PLACE[function]))
        return super().__array_function__(function, types, tuple(map(_plain, args)), _plain_options(options))
