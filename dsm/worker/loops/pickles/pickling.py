"""The pickler of a serial program's calls, results, exceptions and collective operations.

An object that the receiver has already travels as a *reference*: the number of its entry in the catalog
(`catalog.py`), or that number and its position among the entry's members.
"""

import contextlib
import copyreg
import functools
import gc
import io
import math
import pickle
import struct
import sys
import types
from collections.abc import Callable, Container, Iterator
from typing import Any

import cloudpickle
import numpy as np

from dsm.worker.collectives import encoding
from dsm.worker.collectives.encoding import Parts
from dsm.worker.loops.pickles import instances, libraries, mapped, sets
from dsm.worker.loops.process import imports, program

type Reference = int | tuple[int, int]
#: Returns a reference for an object, or None to pickle it.
type Refer = Callable[[Any], Any]

NUMBERS = frozenset({type(None), bool, int, float, complex, range, np.float64, np.int64})
_NANS = {id(np.nan): "numpy", id(math.nan): "math"}
_LONG_TEXT = 4096
#: No pickle begins with this mark.
_FLOAT64, _FLOAT64_MARK = struct.Struct("=Bd"), 0


def is_atom(value: object) -> bool:
    """Return whether a value is a number or a short text.  Such values have no identity."""
    cls = type(value)
    return cls in NUMBERS or ((cls is str or cls is bytes) and len(value) < _LONG_TEXT)  # type: ignore[arg-type]


def pickled_atom(value: Any) -> bytes:
    """Return the pickle of an atom.  numpy's own pickle of a number takes half as long as a barrier."""
    if value is np.nan or value is math.nan:  # programs look for these with ``is`` and ``in``
        return f"c{_NANS[id(value)]}\nnan\n.".encode()
    if type(value) is np.float64:
        return _FLOAT64.pack(_FLOAT64_MARK, value)
    return pickle.dumps(value)


@functools.lru_cache
def unpickled_atom(data: bytes) -> Any:
    """Undo `pickled_atom`."""
    return np.float64(_FLOAT64.unpack(data)[1]) if data[0] == _FLOAT64_MARK else pickle.loads(data)


@functools.lru_cache(4096)
def _singletons(cls: type) -> dict[int, str]:
    """Return the names of the instances in a library class's module, such as the global random generators."""
    module = program.module_of(cls)
    if program.is_own(module) or cls.__module__ == "builtins":
        return {}
    return {id(value): name for name, value in list(vars(module).items()) if type(value) is cls}


def is_singleton(obj: Any) -> bool:
    """Return whether each rank has its own instance of an object in a library."""
    cls: type = type(obj)
    name = _singletons(cls).get(id(obj))
    return name is not None and getattr(program.module_of(cls), name, None) is obj


_library_reducer = functools.lru_cache(4096)(functools.partial(libraries.row_for, libraries.REDUCERS))


@functools.lru_cache(4096)
def _is_ordinary(cls: Any) -> bool:
    is_special = issubclass(
        cls, type | types.FunctionType | types.ModuleType | np.ndarray
    ) or instances.needs_help(cls)
    return not (is_special or _singletons(cls) or _library_reducer(cls) or cls in Reducer.dispatch_table)


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """A memo keeps all new objects alive, so collecting garbage meanwhile would only waste time."""
    collects = gc.isenabled()
    try:
        gc.disable()
        yield
    finally:
        if collects:
            gc.enable()


def _without_own_name(obj: Any, reduced: Any) -> Any:
    """A sentinel may pickle itself as its name, which the other ranks lack."""
    if type(reduced) is str and program.is_own_class(type(obj)):
        return vars(copyreg)["__newobj__"], (type(obj),), object.__getstate__(obj)
    return reduced


class Reducer(cloudpickle.Pickler):
    """Knows how to take objects apart.  Its subclasses decide which ones they refer to instead."""

    #: See `encoding.pickled`.
    copies = False

    def __init__(self, has_buffers: bool = True) -> None:
        self._file = io.BytesIO()
        self._buffers: list[pickle.PickleBuffer] = []
        super().__init__(self._file, 5, buffer_callback=self._buffers.append if has_buffers else None)

    def reducer_override(self, obj: Any) -> Any:
        """Return the result of ``__reduce__``; NotImplemented for a function or class that has a name."""
        cls: Any = type(obj)
        if _is_ordinary(cls) and cls not in copyreg.dispatch_table:
            return _without_own_name(obj, obj.__reduce_ex__(5))
        if issubclass(cls, type):
            return super().reducer_override(obj)
        if is_singleton(obj):
            return getattr, (program.module_of(cls), _singletons(cls)[id(obj)])
        if issubclass(cls, types.ModuleType) and program.owner_of(vars(obj)):
            return imports.library, (obj.__name__,)
        reduce = _library_reducer(cls)
        reduced = reduce(obj) if reduce else NotImplemented
        if reduced is NotImplemented and instances.needs_help(cls):
            return instances.reduce(obj)
        if reduced is NotImplemented and issubclass(cls, np.ndarray):
            reduced = mapped.reduce(obj)
            reduced = encoding.reduce(obj, self.copies) if reduced is NotImplemented else reduced
        if reduced is not NotImplemented:
            return reduced
        if cls is types.FunctionType:
            return super().reducer_override(obj)
        reduce = self.dispatch_table.get(cls)
        return _without_own_name(obj, reduce(obj) if reduce else obj.__reduce_ex__(5))

    def parts(self) -> Parts:
        """Return the pickle and the buffers, which are the objects' own memory."""
        return [self._file.getvalue(), *(buffer.raw() for buffer in self._buffers)]


class Pickler(Reducer):
    """Asks `refer` about every object that has an identity."""

    #: The sets of these types keep their order.
    ordered_types: Container[type] = sets.TYPES

    def __init__(self, refer: Refer) -> None:
        self._refer = refer
        self._carriers: dict[int, sets.Carrier] = {}
        super().__init__()

    def persistent_id(self, obj: Any) -> Any:
        """Return a reference, or the carrier of a set."""
        cls = type(obj)
        if cls in NUMBERS or ((cls is str or cls is bytes) and len(obj) < _LONG_TEXT):
            return None if obj == obj or id(obj) not in _NANS else pickled_atom(obj)
        if cls is pickle.PickleBuffer:
            return None
        if (reference := self._refer(obj)) is not None:
            return reference
        return self._carriers.setdefault(id(obj), sets.Carrier(obj)) if cls in self.ordered_types else None


def dumps(value: Any) -> bytes:
    """Return a single pickle without references to the catalog."""
    reducer = Reducer(has_buffers=False)
    reducer.dump(value)
    return bytes(reducer.parts()[0])


class Unpickler(pickle.Unpickler):
    """`resolve` returns the object for a reference.  The objects use the buffers."""

    def __init__(self, parts: Parts, resolve: Callable[[Any], Any]) -> None:
        super().__init__(io.BytesIO(parts[0]), buffers=parts[1:])
        self._resolve = resolve

    def persistent_load(self, reference: Any) -> Any:
        """Return the object."""
        if type(reference) is bytes:
            return pickle.loads(reference)
        return reference if type(reference) in sets.TYPES else self._resolve(reference)

    def find_class(self, module: str, name: str) -> Any:
        """Return a function or class."""
        if module not in sys.modules:
            imports.library(module)
        return super().find_class(module, name)
