"""Patches libraries that run tasks in other processes, so that they send shared arrays as references.

A shared array is a plain `numpy.ndarray`, so it cannot choose how it is pickled.  Instead, each pickler that
a library uses for its messages gets a ``reducer_override``.  This method takes precedence over the library's
own reducers, which still handle everything that is not shared.  Picklers that may write files are never
changed.  If a library also uses such a pickler for messages, dsm substitutes a subclass in the sending module
only.

To support another library, add a row to `_ADAPTERS` and a test to ``tests/libraries``.
"""

import functools
import io
import os
import sys
import warnings
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np

from dsm.worker.compat import mpi_futures
from dsm.worker.compat.import_hooks import when_imported

#: Works like ``__reduce__`` for an object in shared memory, and returns NotImplemented for all others.
Reducer = Callable[[Any], Any]


def install(reduce: Reducer) -> None:
    """Make every supported library use `reduce`, whether it is imported before or after this call."""

    def adapt(module: ModuleType) -> None:
        try:
            _ADAPTERS[module.__name__](module, reduce)
        except (AttributeError, LookupError, TypeError) as error:
            warnings.warn(
                f"{module.__name__} may send copies of shared arrays: dsm does not support this version of "
                f"it ({error!r}). Send dsm.ref(array), and call .array() on it in the task",
                RuntimeWarning,
                stacklevel=1,
            )

    when_imported(_ADAPTERS, adapt)


# -- picklers --------------------------------------------------------------------------------------------


def _extend(pickler: Any, reduce: Reducer) -> None:
    """Make a pickler class try `reduce` first, unless it already does."""
    if "_dsm_extended" in vars(pickler):
        return
    previous = getattr(pickler, "reducer_override", None)

    def reducer_override(self: Any, what: Any) -> Any:
        reduced = reduce(what)
        return previous(self, what) if reduced is NotImplemented and previous is not None else reduced

    pickler.reducer_override = reducer_override
    pickler._dsm_extended = True


@functools.cache
def _subclass(pickler: type, reduce: Reducer) -> type:
    subclass = type(pickler.__name__, (pickler,), {})
    _extend(subclass, reduce)
    return subclass


def _dumps(pickler: type, reduce: Reducer, what: Any, *args: Any, **options: Any) -> bytes:
    with io.BytesIO() as file:
        _subclass(pickler, reduce)(file, *args, **options).dump(what)
        return file.getvalue()


class _PickleModule:
    """Stands in for `pickle` or ``cloudpickle`` in one module of a library.  Only ``dumps`` differs."""

    def __init__(self, module: Any, reduce: Reducer) -> None:
        self._module = module
        self.dumps = functools.partial(_dumps, module.Pickler, reduce)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


# -- libraries -------------------------------------------------------------------------------------------


def _multiprocessing(module: Any, reduce: Reducer) -> None:
    _extend(module.ForkingPickler, reduce)


def _joblib_pool(module: Any, reduce: Reducer) -> None:
    _extend(module.CustomizablePickler, reduce)


def _loky(module: Any, reduce: Reducer) -> None:
    original, current_pickler = module.dump, module.get_loky_pickler

    @functools.wraps(original)
    def dump(*args: Any, **options: Any) -> None:
        _extend(current_pickler(), reduce)  # `set_loky_pickler` can replace the class at any time
        original(*args, **options)

    module.dump = dump


def _ray(module: Any, reduce: Reducer) -> None:
    module.pickle = _PickleModule(module.pickle, reduce)


def _ipyparallel(module: Any, reduce: Reducer) -> None:
    """Make shared arrays bypass the *canning* that sends arrays as raw bytes, and reach the pickler."""
    canners = sys.modules["ipyparallel.serialize.canning"].can_map
    can = canners.pop("numpy.ndarray", None) or canners[np.ndarray]
    canners[np.ndarray] = lambda array: can(array) if reduce(array) is NotImplemented else array

    class Module(ModuleType):
        def __setattr__(self, name: str, value: Any) -> None:  # `use_dill` and others assign to `pickle`
            super().__setattr__(name, _PickleModule(value, reduce) if name == "pickle" else value)

    module.__class__ = Module
    module.pickle = module.pickle


def _dask_processes(module: Any, reduce: Reducer) -> None:
    dumps = _PickleModule(module.cloudpickle, reduce).dumps
    module._dumps = functools.partial(dumps, **module._dumps.keywords)


def _dask_pickle(module: Any, reduce: Reducer) -> None:
    module.pickle = _PickleModule(module.pickle, reduce)
    module.cloudpickle = _PickleModule(module.cloudpickle, reduce)
    _extend(module._DaskPickler, reduce)


def _dask_serializers(module: Any, reduce: Reducer) -> None:
    """Make shared arrays bypass the serializer that sends results and scattered data as raw bytes."""
    original = module.dask_dumps

    def dumps(what: Any, context: Any = None) -> Any:
        if reduce(what) is not NotImplemented:
            raise NotImplementedError  # tells Dask to try its next serializer, which is pickle
        return original(what, context=context)

    module.register_serialization_family("dask", dumps, module.dask_loads)


def _dask_tokens(module: Any, reduce: Reducer) -> None:
    """Give everything that contains a shared array a new token each time, without reading the array.

    Dask merges tasks whose arguments have equal tokens.  That would be wrong for a task that writes to a
    shared array, and for one that reads it after it has changed.
    """
    by_value, by_pickle = module.normalize_token.dispatch(np.ndarray), module._normalize_pickle
    seen = 0  # Dask holds a lock while it computes a token

    def reduce_and_count(what: Any) -> Any:
        nonlocal seen
        reduced = reduce(what)
        seen += reduced is not NotImplemented
        return reduced

    def normalize_array(array: Any) -> Any:
        return by_value(array) if reduce(array) is NotImplemented else os.urandom(16)

    def normalize_pickle(what: Any) -> Any:
        before, token = seen, by_pickle(what)
        return token if seen == before else os.urandom(16)

    module.normalize_token.register((np.ndarray, np.recarray, np.matrix), normalize_array)
    # The token of a closure or an instance is a hash of its pickle.
    module._normalize_pickle = normalize_pickle
    module.pickle = _PickleModule(module.pickle, reduce_and_count)
    module.cloudpickle = _PickleModule(module.cloudpickle, reduce_and_count)


_ADAPTERS: dict[str, Callable[[Any, Reducer], None]] = {
    "multiprocessing.reduction": _multiprocessing,  # also concurrent.futures and torch.multiprocessing
    "multiprocess.reduction": _multiprocessing,  # also pathos
    "joblib.pool": _joblib_pool,
    "joblib.externals.loky.backend.reduction": _loky,
    "loky.backend.reduction": _loky,
    "ray._private.serialization": _ray,  # arguments and results
    "ray._common.serialization": _ray,  # functions and actor classes
    "mpi4py.futures._core": mpi_futures.adapt,
    "ipyparallel.serialize.serialize": _ipyparallel,
    "dask.multiprocessing": _dask_processes,
    "dask.tokenize": _dask_tokens,
    "distributed.protocol.pickle": _dask_pickle,
    "distributed.protocol.serialize": _dask_serializers,
}
