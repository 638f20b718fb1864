"""What loading and saving need of a node to divide a file among the ranks of its job."""

import threading
from collections.abc import Callable
from typing import Any, Protocol

from dsm.worker.arrays.regions import RegionTable
from dsm.worker.synchronization import Lock


class Job(Protocol):
    """The calling rank's `Node`.  The functions of its parallel calls need only a `Group`."""

    _regions: RegionTable
    _is_serial: bool

    @property
    def _can_dispatch(self) -> bool: ...
    @property
    def rank(self) -> int: ...
    @property
    def size(self) -> int: ...
    def part(self, length: int, /, *, rank: int) -> slice: ...
    def parallel(self, function: Callable[..., Any], /, *args: Any) -> list[Any]: ...
    def lock(self, name: str, /) -> Lock: ...
    def release(self) -> None: ...


def has_idle_ranks(job: Job) -> bool:
    """Return whether this thread can make a parallel call that other ranks help with."""
    return job._can_dispatch and job.size > 1 and threading.current_thread() is threading.main_thread()
