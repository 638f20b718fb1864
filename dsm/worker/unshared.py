"""Refuses changes to the parts of a shared object that are not in shared memory.

Each process has its own copy of an object's dicts, attributes and text, and a library may replace a shared
array with a private one.  Python has no hook for either.  So a process keeps a snapshot of each object that
it has opened, in which a shared array is only an address, and compares it when it synchronizes and exits.
"""

import atexit
import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from dsm._native import lib
from dsm.errors import UsageError
from dsm.worker.arrays.regions import Region
from dsm.worker.compat import numpy_allocator
from dsm.worker.loops.pickles import libraries
from dsm.worker.loops.pickles.snapshots import Snapshot

#: The comparisons may take this share of a program's time.  Unused time counts for this many seconds.
_SHARE, _SAVED_S = 0.02, 5.0
#: A watch keeps its object alive.  So it covers only the first and so many latest results for one name.
_LATEST = 4
_REMEDY = (
    "Only stores into its arrays reach other workers, as in x['a'][...] = 1 or, while no view such as "
    "s = df['x'] exists, df.loc[0, 'x'] = 1. Use a lock if workers change the same items. "
    "Call node.open({name!r}) to get the shared state again. To make "
    "other changes, make them to a copy, such as copy.copy(x) or df.copy()"
)


def _frame(frame: Any) -> Callable[[], object]:
    """A frame may get further columns.  Its pickle would change with the views that pandas keeps."""
    if frame.ndim == 1:
        return lambda: (frame.index, frame.attrs, frame.name, frame.array)
    labels = frame.columns
    return lambda: (
        frame.index,
        frame.attrs,
        list(frame.columns.names),
        [(label, it.array) for label, it in frame.items() if label in labels],
    )


def _tensor(tensor: Any) -> Callable[[], object]:
    """Each worker has its own gradients."""
    return lambda: tensor.detach()


def _module(module: Any) -> Callable[[], object]:
    """Each worker has its own training mode, and may add attributes or fill those that are None."""
    # Hooks such as that of `weight_norm` compute an attribute in each call.
    computed = {
        getattr(it, "name", getattr(it, "_tensor_name", None)) for it in module._forward_pre_hooks.values()
    }

    def attributes() -> dict[str, Any]:
        public = {name: it for name, it in vars(module).items() if name[0] != "_"}
        return {**public, **module._parameters, **module._buffers, **module._modules}

    names = [
        name for name, it in attributes().items() if it is not None and name not in {"training", *computed}
    ]
    return lambda: (list(module.state_dict().items()), list(map(attributes().get, names)))


#: For the objects of these classes, a function returns the parts that must stay as they are.
_PARTS = {"pandas.NDFrame": _frame, "torch.Tensor": _tensor, "torch.Module": _module}


class _Opened:
    """An object as it was opened.  `members` are all the objects in it."""

    def __init__(self, obj: object, members: Iterable[object], region: Region, is_sent: bool) -> None:
        self.obj, self.region, self.is_sent = obj, region, is_sent
        rows = ((it, libraries.row_for(_PARTS, type(it))) for it in members if hasattr(it, "__dict__"))
        self._parts = {id(it): row(it) for it, row in rows if row}
        self._snapshot = Snapshot(self._state(), self._parts)
        self._snapshot.value = None  # a view would make pandas copy the column at the next store

    def _state(self) -> object:
        return self.obj, [parts() for parts in self._parts.values()]

    def has_changed(self) -> bool:
        """Return whether a part differs from the snapshot."""
        try:
            self._snapshot.value = self._state()
            return not self.region.closed and self._snapshot.has_changed()
        finally:
            self._snapshot.value = None


class UnsharedParts:
    """Watches the shared objects that this process has opened."""

    def __init__(self) -> None:
        self._opened: list[_Opened] = []
        self._due = 0.0
        self._pid = os.getpid()
        #: A snapshot compares for one thread at a time.
        self._lock = threading.RLock()
        os.register_at_fork(after_in_child=self._lock._at_fork_reinit)  # type: ignore[attr-defined]
        atexit.register(self._check_at_exit)

    def watch(self, obj: object, members: Iterable[object], region: Region, is_sent: bool) -> None:
        """Add an object.  With `is_sent`, its changes reach parallel calls, but not `open` or checkpoints."""
        with self._lock, numpy_allocator.private():
            dropped = [it for it in self._opened if it.region is region][1 : 1 - _LATEST]
            self._check([it for it in dropped if not it.is_sent])
            self._remove(dropped)
            self._opened.append(_Opened(obj, members, region, is_sent))

    def _remove(self, objects: Iterable[_Opened]) -> None:
        for each in objects:
            with contextlib.suppress(ValueError):  # `forget` takes no lock
                self._opened.remove(each)

    def forget(self, region: Region) -> None:
        """Drop the objects of a region that is closed."""
        self._remove([it for it in self._opened[:] if it.region is region])

    def check(self, with_sent: bool = False) -> None:
        """Raise `UsageError` once for each object that has changed."""
        self._check([it for it in self._opened if with_sent or not it.is_sent])

    def check_if_due(self) -> None:
        """Like `check`, unless the latest ones have used up their share of the time."""
        if (start := time.monotonic()) >= self._due:
            self.check()
            self._due = max(self._due, start - _SAVED_S) + (time.monotonic() - start) / _SHARE

    def check_sent(self, region: Region) -> None:
        """Raise `UsageError` if opening a region would miss the changes of the serial part."""
        self._check([it for it in self._opened if it.is_sent and it.region is region])

    def _check(self, objects: list[_Opened]) -> None:
        with self._lock, numpy_allocator.private():
            changed = next((it for it in objects if it in self._opened and it.has_changed()), None)
            self._remove([changed] if changed else [])
        if changed:
            name = changed.region.name
            raise UsageError(
                f"this process has changed a part of the shared {type(changed.obj).__name__} {name!r} that "
                f"is not in shared memory, so the change is lost. {_REMEDY.format(name=name)}"
            )

    def close(self, checks: bool = True) -> None:
        """Stop watching, after a last check."""
        atexit.unregister(self._check_at_exit)
        try:
            if checks and self._pid == os.getpid():
                self.check()
        finally:
            self._opened = []

    def _check_at_exit(self) -> None:
        try:
            self.close()
        except UsageError as error:
            lib.dsm_fail_at_exit(1)
            with contextlib.suppress(OSError):
                os.write(
                    2, f"dsm: exiting with status 1, because {error}\n".encode(errors="backslashreplace")
                )
