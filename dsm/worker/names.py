"""The rules for creating a name again, and for omitting it.

Ranks that all run one program need names to find the same array, so creating a name again opens it.  A serial
program sends its objects to the ranks instead.  It needs no names, and expects each creation to be new.
"""

import functools
import itertools
import warnings
import zlib
from collections.abc import Callable, Sequence
from typing import Any, Concatenate, Protocol, Self, cast, overload

import numpy as np

from dsm.base import arguments
from dsm.errors import UnknownNameError, UsageError
from dsm.profiling.frames import calling_line
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.compat import numpy_allocator
from dsm.worker.synchronization.table import ObjectTable, OpenObject

#: A checksum reads so many items at a time.
_CHECKED_ITEMS = 1 << 16
#: The methods whose results a checkpoint saves and finds again by name.
_SAVED = ("array", "from_array", "share", "region", "atomic")


class NameOptional[**P, R](Protocol):
    """A method of `Node`, with or without its first argument."""

    @overload
    def __call__(self, name: str | None, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def __get__(self, node: None, owner: Any) -> Callable[..., R]: ...
    @overload
    def __get__(self, node: object, owner: Any) -> Self: ...


class _Namer(Protocol):
    """The state of a `Node` that decides whether a name may be omitted."""

    _on_step: Callable[[int], None] | None

    @property
    def _has_serial_names(self) -> bool: ...


def optional_name[**P, R](method: Callable[Concatenate[Any, str | None, P], R]) -> NameOptional[P, R]:
    """Let the serial part omit the first argument of a method of `Node`, which then gets None."""

    @functools.wraps(method)
    def call(node: _Namer, /, *args: Any, **kwargs: Any) -> R:
        if not (args and isinstance(args[0], str | None)):
            if "name" not in kwargs:
                _check_omission(node, method.__name__, args)
            args = kwargs.pop("name", None), *args
        if args[0] is None and method.__name__ == "atomic":  # a checkpoint would save it under a number
            _check_omission(node, "atomic", ())
        return method(node, *args, **kwargs)

    return cast(NameOptional[P, R], call)


def _check_omission(node: _Namer, method: str, args: tuple[Any, ...]) -> None:
    if not node._has_serial_names:
        given = (
            f"is {arguments.short_repr(args[0])}, of type {type(args[0]).__name__}" if args else "is missing"
        )
        raise UsageError(
            f"the name for node.{method}() {given}. Pass a string that all workers use; only the serial part "
            "of a job from dsm.start() may omit it"
        )
    if node._on_step and method in _SAVED:
        raise UsageError(
            f"cannot call node.{method}() without a name: this job has checkpoints, and a resumed job finds "
            "its data by name. Pass a name as the first argument"
        )


def check_same_sources(region: Region, sources: Sequence[np.ndarray[Any, Any]], is_new: bool) -> None:
    """Raise `UsageError` if the process that has filled a region now passes other values for its name."""
    if region.name is None or not sources or not (is_new or region._source_checksum is not None):
        return
    checksum = 0
    with numpy_allocator.private():
        for each in (it for it in sources if it.nbytes):
            flags: Any = "external_loop", "buffered"
            for items in np.nditer(each, flags, order="C", buffersize=_CHECKED_ITEMS):
                checksum = zlib.crc32(items.tobytes(), checksum)  # type: ignore[attr-defined]
    if is_new:
        region._source_checksum = checksum
    elif checksum != region._source_checksum:
        raise UsageError(
            f"cannot create {region.name!r}: this process has created it from other values, which it would "
            f"keep. Use another name, call node.destroy({region.name!r}) first, or call "
            f"node.open({region.name!r}) for the existing values"
        )


class SerialNames:
    """The names that the serial part has created."""

    def __init__(self, regions: RegionTable, objects: ObjectTable) -> None:
        self._regions, self._objects = regions, objects
        #: The kinds and numbers of its synchronization objects, and of the regions that it has resumed.
        self._created: set[tuple[str, int]] = set()
        self._unnamed = itertools.count(1)

    def invent_for_lock(self) -> str:
        """Return a name with the program's line.  Other objects keep theirs, which checkpoints store."""
        return f"lock {next(self._unnamed)} from {calling_line() or 'the script'}"

    def check_region(self, name: str | None, what: str, has_checkpoints: bool, stacklevel: int) -> None:
        """Raise `UsageError` if creating `what` would return old contents, other than a checkpoint's."""
        arguments.check_name(name, what)
        if name is None:
            if has_checkpoints:
                message = f"checkpoints omit {what}, because it has no name. Pass one to keep its values"
                warnings.warn(message, RuntimeWarning, stacklevel=stacklevel + 1)
            return
        try:
            region = self._regions.open(name)
        except UnknownNameError:
            return
        if region.options.origin != "checkpoint" or not self._is_new("region", region.number):
            opener = "open" if region.options.layout or region.options.pickled else "region"
            raise UsageError(
                f"cannot create {name!r}: it exists, and would keep its old contents. Omit the name to get a "
                f"new one each time, call node.{opener}({name!r}) for the old one, or "
                f"node.destroy({name!r}) first"
            )

    def create_object(self, kind: str, name: str | None, value: int, bounded: bool) -> OpenObject:
        """Like `ObjectTable.get`, but only once for each atomic, event or semaphore."""
        known = f"dsm.unnamed.{next(self._unnamed)}" if name is None else name
        opened = self._objects.get(kind, known, value, bounded)
        if not self._is_new(kind, opened.number):
            raise UsageError(
                f"cannot create {kind} {name!r}: it exists, and would keep its old state. Omit the name to "
                f"get a new one each time, keep the first result in a variable, or call its destroy() first"
            )
        return opened

    def _is_new(self, kind: str, number: int) -> bool:
        is_new = (kind, number) not in self._created
        self._created.add((kind, number))
        return is_new
