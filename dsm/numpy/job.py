"""Finds or starts the job, and runs a function of this package on all its ranks.

A call travels as one pickle, in which a shared array is only its place.  The bookkeeping of a user's parallel
call would cost more, and would keep temporary arrays alive.  Warnings come back with the results, and are
issued once, at the program's line.
"""

import contextlib
import functools
import io
import os
import pickle
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

import dsm
from dsm.worker.arrays.regions import Region, array_in
from dsm.worker.arrays.selection import address_of
from dsm.worker.loops.process import program
from dsm.worker.runtime.current import current_node

type Array = np.ndarray[Any, Any]
type Notes = dict[tuple[type[Warning], str], None]

#: The numbers of parallel calls so far: all of them, and those that store into the program's arrays.
calls = stores = 0
#: The time of all these calls.
seconds = 0.0

#: The BLAS libraries whose threads are limited, with their own counts.  Ctrl-C can delay restoring these.
_limited: dict[Any, int] = {}

_ALWAYS = "always", None, Warning, None, 0
_LOCAL_MODES = {"call", "log", "print"}
_LIBRARIES = os.path.dirname(__file__) + os.sep, os.path.dirname(np.__file__) + os.sep


class Declined(Exception):
    """This call cannot be divided, so numpy must run it."""


def require(condition: object) -> None:
    """Decline the call unless a condition holds."""
    if not condition:
        raise Declined


def is_child() -> bool:
    """Return whether `multiprocessing` has started this process.  Its parent already uses the processors."""
    process = (module := sys.modules.get("multiprocessing")) and module.current_process()
    # A fork server has the main process's name, and this attribute while it imports the script.
    return bool(process and (process.name != "MainProcess" or hasattr(process, "_inheriting")))


def can_divide() -> bool:
    """Return whether this thread may make a parallel call, if necessary after starting a job."""
    main, found = threading.main_thread(), current_node()
    if threading.current_thread() is not main or not _LOCAL_MODES.isdisjoint(np.geterr().values()):
        return False
    if found is None:
        return main.is_alive() and not is_child()
    return bool(found._can_dispatch)


def has_started() -> bool:
    """Return whether this is the serial part of a running job."""
    return current_node() is not None and can_divide()


def node() -> dsm.Node:
    """Return the node of the job, and start one if there is none."""
    return current_node() or dsm.start()


def base_of(view: Any) -> Any:
    """Return the next object on the way from an array to the owner of its memory, or None."""
    return memoryview(view).obj if type(view) is pickle.PickleBuffer else getattr(view, "base", None)


def region_of(array: Array) -> Region | None:
    """Return the region of an array that all ranks can use alike; otherwise None."""
    base: Any = array
    while base is not None and type(base) is not Region:
        base = base_of(base)
    if base is None or base.closed or base._handles:  # it may be a lease
        return None
    options = base.options
    return None if options.heap or options.writer is not None or options.consistency == "bounded" else base


def view(region: Region, offset: int, shape: tuple[int, ...], strides: tuple[int, ...], dtype: Any) -> Array:
    """Return an array in a region."""
    return array_in(region._memory(), shape, np.dtype(dtype), offset, strides=strides)


def unbroadcast(array: Array) -> Array:
    """Return the view in which each repeated item appears once."""
    return array[tuple(slice(None if stride else 1) for stride in array.strides)]


def _received(number: int, *place: Any) -> Array:
    table = current_node()._regions
    return view(table.get(number) or table.reopen(number), *place)


class _Pickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is np.ndarray and obj.size and (region := region_of(obj)):
            offset = address_of(obj) - region.address
            return _received, (region.number, offset, obj.shape, obj.strides, obj.dtype)
        if isinstance(obj, np.dtype) and obj.isbuiltin == 1:  # some fast paths of numpy refuse a copy
            return np.dtype, (obj.char,)
        if type(obj) is np.ndarray and 0 in obj.strides and obj.size > 1:
            return np.broadcast_to, (unbroadcast(obj).copy("K"), obj.shape)
        if isinstance(obj, type | FunctionType):  # the other ranks lack the program's definitions
            require(not program.is_own(program.module_of(obj)))
        return NotImplemented


@contextlib.contextmanager
def noting_warnings() -> Iterator[Notes]:
    """Collect warnings.  After `warnings.catch_warnings`, Python would show each old one again."""
    notes: Notes = {}
    filters: Any = warnings.filters
    show = warnings.showwarning
    try:
        filters.insert(0, _ALWAYS)
        warnings.showwarning = lambda text, kind, *_: notes.setdefault((kind, str(text)))
        yield notes
    finally:
        warnings.showwarning = show
        filters.remove(_ALWAYS)


def warn(text: str, kind: type[Warning] = RuntimeWarning) -> None:
    """Issue a warning at the program's line."""
    warnings.warn(text, kind, skip_file_prefixes=_LIBRARIES, stacklevel=2)


@functools.cache
def _blas() -> Any:
    return ThreadpoolController().select(user_api="blas").lib_controllers


def _blas_threads() -> int:
    return min((it.num_threads for it in _blas()), default=1)


@functools.lru_cache(1)
def _common_threads(node: dsm.Node) -> int:
    """Return the BLAS threads of the launched ranks.  Rank 0's further ones would take their processors."""
    return min(node.parallel(_blas_threads))


def run(function: Callable[..., Any], *args: Any, is_in_place: bool = False, user: Any = None) -> list[Any]:
    """Call ``function(node, *args)`` on each rank, and return the results by rank.

    With `is_in_place`, the function changes the program's arrays, so numpy cannot repeat a failed call.
    `user` is a function of the program, which becomes the last argument.
    """
    global calls, stores, seconds
    file = io.BytesIO()
    _Pickler(file, 5).dump((function, args))
    calls, stores = calls + 1, stores + is_in_place
    parallel, start = node().parallel, time.perf_counter()
    limit = _common_threads(node())
    _limited.update({it: count for it in _blas() if (count := it.num_threads) > limit})
    try:
        for pool in _limited:  # threadpoolctl's own context manager keeps a lock after Ctrl-C
            pool.set_num_threads(limit)
        outcomes = parallel(_on_rank, file.getvalue(), user)
    except BaseException as error:
        if user is None:  # these frames refer to the error, so their arrays would stay until a collection
            traceback.clear_frames(error.__traceback__)
        raise
    finally:
        for pool, count in _limited.items():
            pool.set_num_threads(count)
        _limited.clear()
    seconds += time.perf_counter() - start
    for kind, text in {note: None for outcome in outcomes if outcome for note in outcome[1]}:
        warn(text, kind)
    return [outcome and outcome[0] for outcome in outcomes]


def _on_rank(call: bytes, user: Any) -> tuple[Any, Notes] | None:
    """Run a call.  Return None if it has neither a result nor warnings, because None travels fastest."""
    function, args = pickle.loads(call)
    with noting_warnings() as notes:
        result = function(current_node(), *args, *([] if user is None else [user]))
    return (result, notes) if notes or result is not None else None
