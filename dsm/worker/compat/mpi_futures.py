"""Makes ``mpi4py.futures`` send shared arrays as references, while ``comm.send`` still copies them.

mpi4py has one pickler for all messages, and the program may have replaced it.  So this module leaves that
pickler alone, and wraps the executor's messages instead.  A wrapper pickles its contents itself if they
contain a shared array.  The task carries the wrapper of its result with it, because a worker may attach only
when it receives the task, and its loop can no longer be patched by then.
"""

import functools
import io
import operator
import pickle
import sys
import warnings
from collections.abc import Callable
from typing import Any, SupportsIndex

from dsm.errors import DSMError

#: Pickles an object in shared memory as a reference.  None until this process has attached.
_reduce: Callable[[Any], Any] | None = None


def adapt(module: Any, reduce: Callable[[Any], Any]) -> None:
    """Patch ``mpi4py.futures._core``, also for executors that are already running."""
    global _reduce
    _reduce = reduce
    push, broadcast = module.Pool.push, module.bcast_send
    module.Pool.push = lambda pool, item: push(pool, (item[0], _Task(item[1])))
    module.bcast_send = lambda comm, options: broadcast(comm, _Message(options))  # initargs and globals


class _Task(tuple[Any, ...]):
    """A function, its arguments and its keywords.  An executor without workers uses it as a plain tuple."""

    def __reduce__(self) -> Any:
        return tuple, ((_call, (_Message(tuple(self)),), {}),)


def _call(task: tuple[Any, ...]) -> _Message:
    function, args, keywords = task
    return _Message(function(*args, **keywords))


class _Message:
    """Arrives as its contents."""

    def __init__(self, contents: Any) -> None:
        self._contents = contents

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        try:
            reduced = _reduce and _by_reference(self._contents, int(protocol), _reduce)
        except DSMError:
            raise
        except Exception:  # mpi4py raises the same error, unless the program has given it another pickler
            return operator.getitem, ((self._contents, _Unchecked()), 0)
        return reduced or (operator.getitem, ((self._contents,), 0))


class _Unchecked:
    """Warns if mpi4py gets as far as pickling it."""

    def __reduce__(self) -> Any:
        warnings.warn(
            "mpi4py.futures may send copies of shared arrays: dsm does not support the functions in "
            "MPI.pickle. Send dsm.ref(array), and call .array() on it in the task",
            RuntimeWarning,
            stacklevel=1,
        )
        return tuple, ()


def _by_reference(contents: Any, protocol: int, reduce: Callable[[Any], Any]) -> Any:
    """Return what ``__reduce__`` needs to send `contents`, or None if nothing in it is shared."""
    buffers: list[pickle.PickleBuffer] = []  # private arrays stay out of band for ``use_pkl5``
    file = io.BytesIO()
    pickler = _noting(_chosen_pickler())(
        file, protocol, buffer_callback=buffers.append if protocol >= 5 else None
    )
    pickler.reduce_shared = reduce
    pickler.dump(contents)
    return (_load, (file.getvalue(), buffers)) if pickler.found_shared else None


def _load(data: bytes, buffers: list[Any]) -> Any:
    return pickle.loads(data, buffers=buffers)


def _chosen_pickler() -> Any:
    """Return the pickler class that mpi4py uses.  Only the pickle of a lambda reveals it."""
    for user in "mpi4py.MPI", "mpi4py.util.pkl5":
        try:
            sample = sys.modules[user].pickle.dumps(lambda: None)
        except Exception:
            continue
        for library in "cloudpickle", "dill":
            if library.encode() in sample and library in sys.modules:
                return sys.modules[library].Pickler
    return pickle.Pickler


@functools.cache
def _noting(base: Any) -> Any:
    """Return a subclass of a pickler that sends references, and notes whether it has sent any."""
    previous = getattr(base, "reducer_override", None)

    def reducer_override(self: Any, what: Any) -> Any:
        if (reduced := self.reduce_shared(what)) is NotImplemented:
            return previous(self, what) if previous else reduced
        self.found_shared = True
        return reduced

    return type(base.__name__, (base,), {"reducer_override": reducer_override, "found_shared": False})
