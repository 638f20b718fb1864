"""Keeps the ranks' copies of a cached or compiled function from disagreeing.

Each rank fills its own cache.  That is right as long as the function's *inputs*, the variables that it can
reach, are the same whenever any rank adds a result.  Otherwise the call is refused, until the program clears
the cache.  The results that the serial part has used travel to all ranks.
"""

import functools
import gc
import itertools
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from dsm.errors import UsageError
from dsm.worker.collectives.encoding import is_shared
from dsm.worker.loops.pickles import snapshots
from dsm.worker.loops.pickles.snapshots import CACHED_FUNCTION

#: A larger cache is not searched for random generators.
_MOST_GENERATORS = 16


class Input(NamedTuple):
    """A variable at the time of a function's first result."""

    label: str
    read: Callable[[], Any]
    value: Any
    #: None if the value is a function, class, module or shared array, or a large array before any call.
    snapshot: snapshots.Snapshot | None

    def has_changed(self) -> bool:
        """Return whether the variable has another value now."""
        value = self.read()
        if self.snapshot is None:
            return value is not self.value
        return not ((value is self.value and self.snapshot.is_current()) or self.snapshot.matches(value))


class _Keywords:
    """Separates the positional arguments in a key from the others."""


def fills(function: Any) -> int:
    """Return a number that changes when a function computes a result, or compiles a signature."""
    return int(function.cache_info().misses if hasattr(function, "cache_info") else len(function.overloads))


def seeds(function: Any) -> list[str]:
    """Return the seeds of the random generators that are the first results in a rank's own cache."""
    if not (hasattr(function, "cache_info") and "numpy.random" in sys.modules):
        return []
    own = function.cache_info.__self__
    results = _contents(own).values() if own.cache_info().currsize <= _MOST_GENERATORS else ()
    return [repr(it.bit_generator.seed_seq) for it in results if isinstance(it, np.random.Generator)]


class Tracker:
    """A function's state on rank 0.  It replaces ``cache_clear`` or ``recompile``, to count the calls."""

    def __init__(self, function: Any, method: str) -> None:
        self._reference, self._method = weakref.ref(function), method  # a cycle would hide that it is garbage
        self._is_cached = type(function) is CACHED_FUNCTION
        self._clears = self._sent_clears = self._fills = 0
        self._usage: object = None
        self._results: dict[Any, Any] = {}
        self.inputs: list[Input] | None = None
        #: The first input that had another value for a later result.
        self._conflict = ""
        self._has_new_results = self._has_equal_seeds = False

    @property
    def _function(self) -> Any:
        return self._reference()

    @classmethod
    def of(cls, function: Any) -> Tracker:
        """Return a function's tracker."""
        method = "cache_clear" if type(function) is CACHED_FUNCTION else "recompile"
        tracker = vars(function).get(method)
        if type(tracker) is not cls or tracker._function is not function:
            tracker = vars(function)[method] = cls(function, method)
        return tracker

    def __call__(self) -> None:
        """Clear the cache here, and on the other ranks before their next call."""
        self._forget()
        getattr(type(self._function), self._method)(self._function)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._function, self._method)

    def _forget(self) -> None:
        self._clears, self._has_equal_seeds = self._clears + 1, False
        self._fills, self._usage, self.inputs, self._conflict = 0, None, None, ""

    def before_call(self) -> dict[str, Any]:
        """Return the variables that the other ranks need."""
        if (count := fills(self._function)) < self._fills:  # through an earlier reference to the method
            self._forget()
        self._has_new_results |= count != self._fills and self.inputs is not None
        self._fills, self._sent_clears = count, self._clears
        if not self._is_cached:
            self.inputs = self.inputs and list(map(_with_snapshot, self.inputs))
            return {"clears": self._clears}
        if self._usage != (usage := self._function.cache_info()):
            self._results, self._usage = _results_of(self._function), usage
        return {"clears": self._clears, "results": self._results, "function": _internals(self._function)[1]}

    def after_call(self, is_filled_elsewhere: bool, read_inputs: Callable[[], list[Input]]) -> None:
        """Record what the call has added."""
        count = fills(self._function)
        is_filled = is_filled_elsewhere or self._has_new_results or count != self._fills
        self._fills, self._clears, self._has_new_results = count, self._sent_clears, False
        if self._is_cached:
            self._usage = self._function.cache_info()
        if self.inputs is None:
            self.inputs = read_inputs() if is_filled else None
        elif not self._conflict and (is_filled or not self._is_cached):
            # Compiled code reads a large array at its address, where only rank 0 has the new values.
            inputs = (each for each in self.inputs if is_filled or isinstance(each.value, np.ndarray))
            self._conflict = next((each.label for each in inputs if each.has_changed()), "")

    def add_seeds(self, elsewhere: list[str]) -> None:
        """Record the `seeds` of the other ranks."""
        if elsewhere:
            found = elsewhere + seeds(self._function)
            self._has_equal_seeds |= len(set(found)) < len(found)

    def check(self) -> None:
        """Raise `UsageError` if the ranks may disagree, or draw the same numbers."""
        if not (self._conflict or self._has_equal_seeds):
            return
        name = getattr(getattr(self._function, "py_func", self._function), "__name__", "the function")
        if self._has_equal_seeds:
            raise UsageError(
                f"cannot call {name}() in parallel: the ranks have cached generators with the same seed, "
                "and draw the same numbers. Seed them with [seed, node.rank]"
            )
        has_method = hasattr(type(self._function), self._method)
        raise UsageError(
            f"cannot call {name}() in parallel: {self._conflict} has changed since it "
            f"{'cached its first result' if self._is_cached else 'was compiled'}, so the ranks would mix "
            f"old and new values. {f'Call {name}.{self._method}()' if has_method else 'Define it again'} "
            "after the change, or pass the value as an argument"
        )


def _with_snapshot(each: Input) -> Input:
    """Only a program that makes parallel calls pays for a copy of a large array."""
    is_private = type(each.value) is np.ndarray and each.snapshot is None and not is_shared(each.value)
    return each._replace(snapshot=snapshots.Snapshot(each.value)) if is_private else each


def _internals(function: Any) -> tuple[list[Any], Any, Any]:
    """Return a cache's contents, function and mark for keywords.  Only the collector can list them."""
    parts = gc.get_referents(function)
    mark = next(position for position in reversed(range(len(parts))) if type(parts[position]) is object)
    return parts[1 : mark - 1], parts[mark - 1], parts[mark]


def _contents(function: Any) -> dict[Any, Any]:
    *links, cache = _internals(function)[0]  # with a limit, each link is a key, a result and a type
    return dict(zip(links[::3], links[1::3], strict=True) if links else cache)


def _results_of(function: Any) -> dict[Any, Any]:
    """Return the entries that can be pickled."""
    cache, keywords = _contents(function), _internals(function)[2]
    results = {
        tuple(_Keywords if it is keywords else it for it in key) if type(key) is tuple else (key,): result
        for key, result in cache.items()
    }
    return (
        results if snapshots.is_picklable(results) else dict(filter(snapshots.is_picklable, results.items()))
    )


def cached(parameters: dict[str, Any], names: dict[str, Any]) -> Any:
    """Like `functools.lru_cache`, for the item of the wrapper's ``function``.  Its ``results`` come first."""
    function: list[Any] = [None]
    own = functools.lru_cache(**parameters)(lambda *args, **keywords: function[0](*args, **keywords))

    def wrapper(*args: Any, **keywords: Any) -> Any:
        if results := attributes["results"]:
            key = (*args, _Keywords, *itertools.chain(*keywords.items())) if keywords else args
            if parameters["typed"]:
                key += tuple(map(type, (*args, *keywords.values())))
            if key in results:
                return results[key]
        return own(*args, **keywords)

    for name, value in names.items():
        setattr(wrapper, name, value)
    attributes: dict[str, Any] = vars(wrapper)
    attributes.update(function=function, results={}, cache_info=own.cache_info, cache_clear=own.cache_clear)
    return wrapper
