"""Notices whether an object has changed.

A snapshot is a pickle.  If a later pickle is equal, nothing has changed.  If not, a read may only have filled
a cache, so the object is compared with a copy from the snapshot, part by part.
"""

import functools
import io
import pickle
import sys
import types
import weakref
from collections.abc import Container, Iterable, Iterator
from typing import Any

import numpy as np

from dsm.worker.loops.pickles import libraries, pickling, sets
from dsm.worker.loops.process import program

#: Buffers of this size are stored once in a process, and are not sent to ranks that have them.
LARGE_BYTES = 32 * 1024
_SAMPLES = 1024
CACHED_FUNCTION = type(functools.cache(len))
#: Their state is not part of the object that refers to them.
DEFINITIONS = (
    type, types.FunctionType, types.ModuleType, types.CodeType, types.CellType, CACHED_FUNCTION,
)  # fmt: skip


class _Large(bytearray):
    """Unlike its base class, this allows weak references."""


#: By id: the objects that functions may change.  The item for a list or dict stays until the job ends.
changeable: dict[int, object] = {}
#: By their length and a sample of their bytes.
_stored: weakref.WeakValueDictionary[tuple[int, int], _Large] = weakref.WeakValueDictionary()


def stored(buffer: Any) -> bytearray:
    """Return a copy that must not be changed.  A bytearray compares whole blocks of memory."""
    if len(buffer) < LARGE_BYTES:
        return bytearray(buffer)
    key = len(buffer), hash(bytes(memoryview(buffer)[:: len(buffer) // _SAMPLES | 1]))
    if (found := _stored.get(key)) is None or not found.__eq__(buffer):
        found = _stored[key] = _Large(buffer)
    return found


def _kept(position: int) -> Any:
    """Stands for an object that a snapshot has kept."""
    raise AssertionError


class Pickler(pickling.Reducer):
    """It has no ``persistent_id``, so built-in containers are pickled without Python code."""

    def __init__(self, foreign: Container[int]) -> None:
        super().__init__()
        self.kept: list[Any] = []
        #: The objects that a set would tell from their copies.
        self.instances: list[Any] = []
        self._foreign = foreign

    def keeps(self, obj: Any) -> bool:
        """Return whether only the identity of an object counts."""
        if id(obj) in self._foreign:
            return True
        is_definition = issubclass(type(obj), DEFINITIONS)
        return is_definition and not (type(obj) is types.FunctionType and libraries.is_single_dispatch(obj))

    def reducer_override(self, obj: Any) -> Any:
        """See `pickling.Reducer`."""
        if obj is _kept:
            return NotImplemented
        if not self.keeps(obj):
            cls: Any = type(obj)
            if cls.__hash__ is object.__hash__:
                self.instances.append(obj)
            return super().reducer_override(obj)
        self.kept.append(obj)
        return _kept, (len(self.kept) - 1,)


class _Unpickler(pickle.Unpickler):
    kept: list[Any]

    def find_class(self, module: str, name: str) -> Any:
        is_kept = (module, name) == (__name__, _kept.__name__)
        return self.kept.__getitem__ if is_kept else super().find_class(module, name)


class Snapshot:
    """The state of an object, without that of the objects whose ids are `foreign`.

    `members` are objects inside it that must stay in their places, and not be replaced by equal ones.
    """

    def __init__(self, value: Any, foreign: Container[int] = (), members: Iterable[Any] = ()) -> None:
        self.value, self._foreign, self._members = value, foreign, list(members)
        self.renew()

    def renew(self) -> None:
        """Take the snapshot again."""
        parts, self.kept, self._instances = self._take(is_new=True)
        self._parts = list(map(stored, parts))

    def _take(self, is_new: bool) -> tuple[list[Any], list[Any], list[int]]:
        """The last two pickles only have positions in the memo, unless a member is gone."""
        pickler = Pickler(self._foreign)
        with pickling.without_collections():
            pickler.dump(self.value)
            if is_new and self._members:  # some were only temporary results of ``__reduce__``
                memo = pickler.memo.copy()
                self._members = [each for each in self._members if id(each) in memo]
            instances = pickler.instances[:]
            pickler.dump(instances)
            pickler.dump(self._members)
        return pickler.parts(), pickler.kept, list(map(id, instances))

    def is_current(self) -> bool:
        """Return whether the object is exactly as it was."""
        try:
            parts, kept, _ = self._take(is_new=False)
        except Exception:  # it could be pickled before
            return False
        return list(map(id, kept)) == list(map(id, self.kept)) and self._parts == parts

    def matches(self, value: Any) -> bool:
        """Return whether a value equals the object as it was, apart from caches."""
        unpickler = _Unpickler(io.BytesIO(self._parts[0]), buffers=map(bytearray, self._parts[1:]))
        unpickler.kept = self.kept
        try:
            before, copies = unpickler.load(), unpickler.load()
            originals = dict(zip(map(id, copies), self._instances, strict=True))
            return _Comparison(self._foreign, originals).is_equal(before, value)
        except Exception:  # the change has made it impossible to pickle
            return False

    def has_changed(self) -> bool:
        """Return whether the object has changed.  If it has only filled caches, renew the snapshot."""
        if self.is_current():
            return False
        if not self.matches(self.value):
            return True
        self.renew()
        return False


def is_picklable(value: Any) -> bool:
    """Return whether a value can be pickled, whatever the variables of its functions are."""
    try:
        Pickler(()).dump(value)
    except Exception:
        return False
    return True


class _Comparison:
    """`originals` has the id of the object by the id of its copy."""

    def __init__(self, foreign: Container[int], originals: dict[int, int]) -> None:
        self._pickler, self._originals = Pickler(foreign), originals

    def is_equal(self, before: Any, after: Any) -> bool:
        pairs, seen = [(before, after)], {}
        while pairs:
            old, new = pair = pairs.pop()
            if old is new or (id(old), id(new)) in seen:
                continue
            seen[id(old), id(new)] = pair
            if (parts := self._parts(old, new)) is None:
                return False
            pairs += parts
        return True

    def _parts(self, old: Any, new: Any) -> Iterable[tuple[Any, Any]] | None:
        """Return the pairs that must be equal too, or None if the two objects differ."""
        cls = type(new)
        if id(new) in changeable and cls in (list, dict, set, bytearray):  # a pickler cannot keep these
            return ()
        if cls in sets.TYPES:
            return self._items(old, new) if type(old) in sets.TYPES else None
        if isinstance(new, np.dtype):  # a pickle turns long long into long
            return () if old == new else None
        if cls is not type(old):
            return None
        if pickling.is_atom(new) or cls in (str, bytes, bytearray):
            return () if old == new or pickle.dumps(old) == pickle.dumps(new) else None  # NaN
        if cls is pickle.PickleBuffer:
            return () if np.array_equal(old.raw(), new.raw()) else None
        if cls in (list, tuple, dict):
            old, new = (old.items(), new.items()) if cls is dict else (old, new)
            return zip(old, new, strict=True) if len(old) == len(new) else None
        if self._pickler.keeps(new):
            return None
        if describe := libraries.row_for(libraries.COMPARED, cls):
            return [describe(old, new)]
        old, new = map(self._reduced, (old, new))
        old[2], new[2] = _without_caches(cls, _attributes(old[2]), _attributes(new[2]))
        return [(old, new)]

    def _items(self, old: Any, new: Any) -> list[tuple[Any, Any]] | None:
        by_id = {id(each): each for each in new}
        pairs = [(each, by_id.get(self._originals.get(id(each), 0), each)) for each in old]
        return pairs if {each for _, each in pairs} == new else None

    def _reduced(self, obj: Any) -> list[Any]:
        reduced = self._pickler.reducer_override(obj)
        parts = [reduced] if type(reduced) is str else reduced
        return [list(it) if isinstance(it, Iterator) else it for it in parts] + [None] * (6 - len(parts))


def _attributes(state: Any) -> Any:
    """Merge the two dicts of an object that has slots."""
    if type(state) is tuple and len(state) == 2 and type(state[1]) is dict and type(state[0] or {}) is dict:
        return (state[0] or {}) | state[1]
    return {} if state is None else state


def _without_caches(cls: type, old: Any, new: Any) -> tuple[Any, Any]:
    if type(old) is not dict or type(new) is not dict:
        return old, new
    names = [name for name in old | new if not _is_cache(cls, str(name), old.get(name), new.get(name))]
    return {it: old[it] for it in names if it in old}, {it: new[it] for it in names if it in new}


def _is_cache(cls: type, name: str, old: Any, new: Any) -> bool:
    """Return whether an attribute is a cached property, or a library's cache or lazy private attribute."""
    for base in cls.__mro__:
        descriptor = type(vars(base).get(name)).__name__.lower()
        if old is None and ("cache" in descriptor or "lazy" in descriptor):
            return True
    if program.is_own_class(cls) or str(cls.__module__).partition(".")[0] in sys.stdlib_module_names:
        return False
    if name == "_fill_value" and old is None and issubclass(cls, np.ma.MaskedArray):  # printing sets it
        return (
            new is None
            or np.array(np.ma.default_fill_value(new)).astype(new.dtype).tobytes() == new.tobytes()
        )
    if "cache" in name.lower():
        return True
    is_settable = getattr(getattr(cls, name[1:], None), "fset", None) is not None
    is_empty = type(new) is dict and not new
    return old is None and name.startswith("_") and (is_empty or not is_settable)
