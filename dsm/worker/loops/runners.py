"""How a rank calls the function of `Node.parallel`, `Node.parallel_for` and `Node.map`."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dsm.base import arguments
from dsm.errors import UsageError
from dsm.worker.group import Group
from dsm.worker.runtime.deferred import DeferredModule

if TYPE_CHECKING:
    from dsm.worker.collectives import encoding, parts
else:
    encoding = DeferredModule("dsm.worker.collectives.encoding")
    parts = DeferredModule("dsm.worker.collectives.parts")

#: Caches `node.part`, which takes longer than a barrier.  By the id of a live array: its shape, this rank's
#: slice, and a weak reference that removes the entry.  `weakref.finalize` could swallow Ctrl-C.
_parts: dict[int, tuple[tuple[int, ...], slice, object]] = {}


def extent(what: Any, axis: Any) -> tuple[Any, int]:
    """Return what the ranks divide, and its axis: a shared array, a range, or else only a length."""
    if type(axis) is int and not axis and ((type(what) is int and what >= 0) or id(what) in _parts):
        return what, 0
    if callable(what):
        raise UsageError("cannot divide a function. Pass the length or the array first, and then the body")
    shape = parts.shape_of(what)
    axis = parts.checked_axis(shape, axis)
    if isinstance(what, range):
        if what and min(what[0], what[-1]) < 0:
            raise UsageError(
                f"cannot divide {what}: a slice would count negative indices from the end. Pass a length, "
                "and add the start in the body"
            )
        return what, 0
    is_shared = type(what) is np.ndarray and what.ndim and encoding.is_shared(what)
    return (what, axis) if is_shared else (shape[axis], 0)


def columns(iterables: Sequence[Any]) -> list[Sequence[Any]]:
    """Return the items of `Node.map` in a form that can be sliced.  The shortest iterable ends them all."""
    for each in iterables:
        if not np.iterable(each):
            raise UsageError(f"cannot call map() with {arguments.short_repr(each)}. Pass a list or a range")
    if all(type(it) in (list, tuple, range, np.ndarray) for it in iterables):
        return list(iterables)
    rows = list(zip(*iterables, strict=False))
    return [[row[position] for row in rows] for position in range(len(iterables))]


def encoded(names: Iterable[str]) -> str:
    """Join the names of keyword arguments, because a string travels faster than a tuple."""
    return "\0".join(("", *names))


def decoded(keywords: str) -> list[str]:
    """Undo `encoded`."""
    return keywords.split("\0")[1:]


def _call(function: Callable[..., Any], keywords: str, args: tuple[Any, ...]) -> Any:
    """`keywords` has the names of the last arguments."""
    names = decoded(keywords)
    return function(*args[: -len(names)], **dict(zip(names, args[-len(names) :], strict=True)))


def _once(job: Group, function: Callable[..., Any], keywords: str, *args: Any) -> Any:
    return _call(function, keywords, args) if keywords else function(*args)


def _part(job: Group, body: Callable[..., Any], what: Any, axis: int, keywords: str, *args: Any) -> Any:
    if type(what) is int:
        rank, size = job.rank, job.size
        part = slice(what * rank // size, what * (rank + 1) // size)
    elif type(what) is range:
        part = _slice_of(what[job.part(len(what))])
    else:
        part = job.part(what, axis) if axis else _array_part(job, what)
    return _call(body, keywords, (part, *args)) if keywords else body(part, *args)


def _slice_of(indices: range) -> slice:
    if indices.step == 1:
        return slice(indices.start, indices.start + len(indices))
    if not indices:
        return slice(0, 0, indices.step)
    return slice(indices.start, indices.stop if indices.stop >= 0 else None, indices.step)


def _array_part(job: Group, array: Any) -> slice:
    key = id(array)
    if key not in _parts or _parts[key][0] != array.shape:
        _parts[key] = array.shape, job.part(array), weakref.ref(array, functools.partial(_parts.pop, key))
    return _parts[key][1]


def _tasks(job: Group, function: Callable[..., Any], may_change: bool, items: Any) -> Any:
    return items.run(job, function, may_change)


ONCE, PARTS, TASKS = range(3)
RUNNERS: tuple[Callable[..., Any], ...] = (_once, _part, _tasks)
