"""Pickles the values that travel with a parallel call, and notices when one of them has changed."""

from __future__ import annotations

import copyreg
import functools
import io
import marshal
import pickle
import sys
import types
import weakref
from typing import Any, TypeAlias

import cloudpickle
import numpy as np

from dsm.worker.arrays import reference
from dsm.worker.collectives.encoding import is_shared
from dsm.worker.runtime.current import current_node
from dsm.worker.synchronization.handle import SyncHandle

#: A pickle, followed by its large buffers.
Parts: TypeAlias = list[Any]

_CONSTANT_TYPES = (
    str, bytes, range, slice, types.ModuleType, types.CodeType, np.ufunc, np.dtype, np.number, np.bool_,
)  # fmt: skip
_CACHED_FUNCTION = type(functools.cache(len))

#: The classes that rank 0 has sent by value, by their id there.
_sent_classes: weakref.WeakValueDictionary[int, type] = weakref.WeakValueDictionary()
_class_ids: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()
#: By the id of a code object.  Its bytes would otherwise depend on reference counts.
_code_bytes: dict[int, bytes] = {}


def is_importable(what: Any) -> bool:
    """Return whether another process can find a function or class by its name."""
    name = getattr(what, "__module__", None)
    found: Any = None if name == "__main__" else sys.modules.get(name or "")
    for part in getattr(what, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found is what


def is_compiled(value: object) -> bool:
    """Return whether a value is a function that numba compiles."""
    return type(value).__module__.startswith("numba.") and hasattr(value, "py_func")


def is_constant(value: Any) -> bool:
    """Return whether every later call can use the value that the ranks have received once."""
    if type(value) is np.ndarray:
        return is_shared(value)
    if isinstance(value, types.BuiltinFunctionType):
        return isinstance(value.__self__, types.ModuleType | None)
    is_handle = isinstance(value, SyncHandle) or value is current_node()
    return is_handle or isinstance(value, _CONSTANT_TYPES) or is_compiled(value) or is_importable(value)


class _Pickler(cloudpickle.Pickler):
    """Sends shared arrays by reference, and records which classes it has sent by value."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        self._buffers: list[pickle.PickleBuffer] = []
        self.classes: list[type] = []
        super().__init__(self._file, 5, buffer_callback=self._buffers.append)

    def reducer_override(self, obj: Any) -> Any:
        if (reduced := reference.reduce(obj)) is not NotImplemented:
            return reduced
        if isinstance(obj, type) and not is_importable(obj):
            self.classes.append(obj)
            vars(copyreg)["_slotnames"](obj)  # pickling the first instance would add an attribute
        if type(obj) is types.CodeType:  # cloudpickle may drop the file's name, which tracebacks show
            return marshal.loads, (_marshalled(obj),)
        if type(obj) is functools.cached_property:  # before Python 3.12, it has a lock
            return functools.cached_property, (obj.func,), {"attrname": obj.attrname}
        if type(obj) is _CACHED_FUNCTION and not is_importable(obj):
            return _cached, (obj.__wrapped__, obj.cache_parameters())
        return super().reducer_override(obj)

    def parts(self) -> Parts:
        return [self._file.getvalue(), *(buffer.raw() for buffer in self._buffers)]


class _ResultPickler(_Pickler):
    """Refers to the classes of rank 0.  Their copies would replace its methods and their global variables."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type) and obj in _class_ids:
            return _sent_class, (_class_ids[obj],)
        return super().reducer_override(obj)


def _marshalled(code: types.CodeType) -> bytes:
    if id(code) not in _code_bytes:
        _code_bytes[id(code)] = marshal.dumps(code)
        weakref.finalize(code, _code_bytes.pop, id(code), None)
    return _code_bytes[id(code)]


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _sent_class(number: int) -> type:
    return _sent_classes[number]


def pickled(value: Any) -> Parts:
    """Pickle a value of rank 0.  The buffers are the value's own memory."""
    pickler = _Pickler()
    pickler.dump(value)
    classes = {id(each): each for each in pickler.classes}
    pickler.dump(classes)
    _sent_classes.update(classes)
    return pickler.parts()


def unpickled(parts: Parts) -> Any:
    """Undo `pickled`.  The value uses the buffers."""
    unpickler = pickle.Unpickler(io.BytesIO(parts[0]), buffers=parts[1:])
    value = unpickler.load()
    _class_ids.update({each: number for number, each in unpickler.load().items()})
    return value


def pickled_result(value: Any) -> Parts:
    """Pickle a value for rank 0, which reads it with `unpickled_result`."""
    pickler = _ResultPickler()
    pickler.dump(value)
    return pickler.parts()


def unpickled_result(parts: Parts) -> Any:
    """Undo `pickled_result`."""
    return pickle.loads(parts[0], buffers=parts[1:])


def sendable(parts: Parts) -> Parts:
    """Wrap the buffers, so that a collective operation sends them without a further copy."""
    return [parts[0], *(np.frombuffer(each, np.uint8) for each in parts[1:])]


class Snapshot:
    """The state of a mutable value at one moment."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self.parts = [bytearray(each) for each in pickled(value)]

    def is_current(self) -> bool:
        """Return whether the value still has this state."""
        try:
            return self.parts == pickled(self._value)  # a bytearray compares whole blocks of memory
        except Exception:  # it could be pickled before
            return False


def lost_change(name: str, value: Any) -> str:
    """Explain why a parallel call must not change the private value of a variable."""
    owner = getattr(value, "__self__", value)
    if isinstance(owner, np.ndarray):
        remedy = "Create the array with node.array() or node.from_array(), so that all ranks share it"
    elif type(owner).__module__.partition("._")[0] in ("numpy.random", "numpy.random.mtrand", "random"):
        remedy = (
            "All ranks would also draw the same numbers. Create the generator inside the function, as in "
            "np.random.default_rng([seed, rows.start])"
        )
    else:
        remedy = "Return the new values from the function, or store them in a shared array"
        if type(owner).__module__ != "builtins":
            remedy += ". If the object only updates a cache or a counter, pass it to node.allow_changes()"
    return (
        f"the function has changed {name}, a private {type(owner).__name__}. Each rank has its own copy, so "
        f"such changes would be lost. {remedy}"
    )
