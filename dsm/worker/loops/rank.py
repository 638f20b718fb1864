"""What parallel calls need of the node on which they run."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from dsm.worker.arrays.regions import RegionTable
from dsm.worker.group import Group
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.synchronization import Atomic
from dsm.worker.synchronization.locks import HeldLocks
from dsm.worker.synchronization.table import ObjectTable

if TYPE_CHECKING:
    from dsm.worker.collectives.groups import Groups

type _Array = np.ndarray[Any, Any]


class SharedMemory(Protocol):
    """The methods of `Node` that carry the items and the output that do not fit into a round."""

    def array(
        self, name: None, shape: int, dtype: str, /, *, consistency: str, page_size: int, replicas: int
    ) -> _Array: ...
    def from_array(self, name: str, array: _Array, /, *, consistency: str, replicas: int) -> _Array: ...
    def open(self, name: str, timeout: float, /) -> Any: ...
    def prefetch(self, array: _Array, /, write: bool) -> None: ...
    def check(self) -> None: ...
    def destroy(self, array: _Array, /) -> None: ...
    def atomic(self, name: str, /, *, relaxed: bool) -> Atomic: ...


class Rank(NamedTuple):
    """One rank of a job from `dsm.start`."""

    #: The group of all ranks, which divides a loop.
    job: Group
    groups: Groups
    memory: SharedMemory
    attachment: Attachment
    regions: RegionTable
    objects: ObjectTable
    held: HeldLocks
    #: Raises `UsageError` if the program has changed a private part of a shared object.
    check_objects: Callable[[], None]
    #: Returns whether this is rank 0 outside a parallel call.
    is_serial: Callable[[], bool]
