"""Pickles what ranks send each other during and after a call: results, exceptions and collectives' values."""

import types
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.errors import UsageError
from dsm.worker.collectives.encoding import Parts
from dsm.worker.loops.pickles import opaque, pickling
from dsm.worker.loops.state import kinds


def has_identity(obj: Any) -> bool:
    """Return whether a copy of an object would not be equal to it."""
    cls: Any = type(obj)
    return cls.__eq__ is object.__eq__


class _Pickler(pickling.Pickler):
    ordered_types = ()  # the script gets real sets

    def reducer_override(self, obj: Any) -> Any:
        """A function from inside a call keeps using its module's variables, instead of copies."""
        is_function = type(obj) is types.FunctionType and self._refer(obj.__globals__) is not None
        if not (is_function or type(obj) is types.CellType):
            return super().reducer_override(obj)
        kind = kinds.kind_of(obj)
        if kind is None:
            return super().reducer_override(obj)
        return *kind.skeleton(obj), kind.contents(obj), None, None, _assign_all


def _assign_all(holder: Any, variables: dict[str, Any]) -> None:
    for name, value in variables.items():
        setattr(holder, name, value)


class Codec:
    """Refers to the holders that all ranks have, and to the members that only their identity tells apart.

    `refer` returns the reference for such an object, and None for others.  `resolve` returns the object.
    """

    def __init__(self, refer: pickling.Refer, resolve: Callable[[Any], Any]) -> None:
        self.refer, self.resolve = refer, resolve

    def pickled(self, obj: Any, copies: bool = False) -> Parts:
        """See `encoding.pickled`."""
        pickler = _Pickler(self.refer)
        pickler.copies = copies
        pickler.dump(obj)
        return pickler.parts()

    def pickled_result(self, result: Any) -> Parts:
        """Like `pickled`, in a form that a collective operation sends without a further copy."""
        try:
            parts = self.pickled(result)
        except Exception as error:
            raise UsageError(
                f"cannot send the function's result to rank 0: {error}. Return a value that can be pickled"
            ) from error
        return [parts[0], *(np.frombuffer(each, np.uint8) for each in parts[1:])]

    def pickled_error(self, error: object) -> Parts:
        """Like `pickled_result`, but replace an attribute such as an open file with its description."""

        def refer(obj: Any) -> Any:
            reference = self.refer(obj)
            is_lost = reference is None and (type(obj) is types.GeneratorType or opaque.is_leaf(obj))
            return repr(obj)[:1000] if is_lost else reference

        return Codec(refer, self.resolve).pickled_result(error)

    def unpickled(self, parts: Parts) -> Any:
        """See `encoding.unpickled`."""
        return pickling.Unpickler(parts, lambda it: it if type(it) is str else self.resolve(it)).load()
