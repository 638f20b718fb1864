"""How a rank calls the function of `Node.parallel`, `Node.parallel_for` and `Node.map`."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dsm.base import arguments
from dsm.errors import UsageError
from dsm.worker.runtime.deferred import DeferredModule

if TYPE_CHECKING:
    from dsm.worker.collectives import encoding, parts
else:
    encoding = DeferredModule("dsm.worker.collectives.encoding")
    parts = DeferredModule("dsm.worker.collectives.parts")

#: Caches `node.part`, which takes longer than a barrier.  By the id of a live array: its shape, this rank's
#: slice, and a weak reference that removes the entry.  `weakref.finalize` could swallow Ctrl-C.
_parts: dict[int, tuple[tuple[int, ...], slice, object]] = {}


def extent(what: Any) -> Any:
    """Return what the ranks need to divide a loop: a shared array, or else only a length."""
    if (type(what) is int and what >= 0) or id(what) in _parts:
        return what
    if type(what) is np.ndarray and what.ndim and encoding.is_shared(what):
        return what
    if callable(what):
        raise UsageError("cannot divide a function. Pass the length or the array first, and then the body")
    if isinstance(what, range) and (what.start, what.step) != (0, 1):
        raise UsageError(
            f"cannot divide {what}: the body's slices begin at 0. Pass a length, and add the start"
        )
    return parts.shape_of(what)[0]


def listed(items: Any) -> Sequence[Any]:
    """Return the items in a form that can be indexed by position."""
    if type(items) in (list, tuple, range) or (type(items) is np.ndarray and items.ndim):
        indexed: Sequence[Any] = items
        return indexed
    if not np.iterable(items):
        raise UsageError(f"cannot call map() with {arguments.short_repr(items)}. Pass a list or a range")
    return list(items)


def _once(node: Any, function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


def _part(node: Any, body: Callable[..., Any], what: Any, *args: Any) -> Any:
    if type(what) is not int:
        return body(_array_part(node, what), *args)
    rank, size = node.rank, node.size
    return body(slice(what * rank // size, what * (rank + 1) // size), *args)


def _array_part(node: Any, array: Any) -> slice:
    key = id(array)
    if key not in _parts or _parts[key][0] != array.shape:
        _parts[key] = array.shape, node.part(array), weakref.ref(array, functools.partial(_parts.pop, key))
    return _parts[key][1]


def _tasks(node: Any, function: Callable[[Any], Any], items: Sequence[Any]) -> dict[int, Any]:
    results = {}
    for index in node.tasks(len(items)):
        results[index] = function(items[index])
    return results


ONCE, PARTS, TASKS = range(3)
RUNNERS: tuple[Callable[..., Any], ...] = (_once, _part, _tasks)
