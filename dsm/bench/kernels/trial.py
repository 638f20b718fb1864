"""A kernel, and the parameters, clock and shared objects of one run."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec


class Trial(msgspec.Struct, eq=False):
    """One run of a kernel, as one of its ranks sees it.

    Parameters
    ----------
    size, steps
        The kernel's size and its number of steps.
    rank, ranks
        This rank, and the number of ranks.
    barrier
        Waits for all ranks.
    on_step
        Called with the number of each step before this rank begins it.
    """

    size: int
    steps: int
    rank: int
    ranks: int
    barrier: Callable[[], object] = lambda: None
    on_step: Callable[[int], object] | None = None
    #: The duration of the `timed` block.
    seconds: float = 0.0

    def part(self, count: int) -> slice:
        """Return this rank's block of `count` items."""
        return slice(count * self.rank // self.ranks, count * (self.rank + 1) // self.ranks)

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Measure the time from a barrier before the block to a barrier after it."""
        self.barrier()
        started = time.perf_counter()
        yield
        self.barrier()
        self.seconds = time.perf_counter() - started

    def each_step(self) -> Iterator[int]:
        """Yield the number of each step."""
        for step in range(self.steps):
            if self.on_step is not None:
                self.on_step(step)
            yield step


class Shared:
    """Creates the shared objects of one run, under names that start with `prefix`."""

    def __init__(self, node: Any, prefix: str, consistency: str) -> None:
        self._node = node
        self._prefix = prefix
        self._consistency = consistency
        self._arrays: list[str] = []
        self._copies: list[Any] = []

    def array(self, name: str, shape: int | tuple[int, ...], dtype: str = "f8", **options: Any) -> Any:
        """Return a shared array."""
        self._arrays.append(self._prefix + name)
        return self._node.array(self._prefix + name, shape, dtype, consistency=self._consistency, **options)

    def copy(self, values: Any, **options: Any) -> Any:
        """Return an anonymous shared copy of this rank's `values`."""
        self._copies.append(self._node.from_array(None, values, consistency=self._consistency, **options))
        return self._copies[-1]

    def open(self, kind: str, name: str, *arguments: int) -> Any:
        """Return a synchronization object."""
        return getattr(self._node, kind)(self._prefix + name, *arguments)

    def destroy_arrays(self) -> None:
        """Destroy the arrays, which no rank may use any more.  Every rank must call this."""
        for each in self._copies + (self._arrays if self._node.rank == 0 else []):
            self._node.destroy(each)


class Kernel(NamedTuple):
    """The versions of a kernel, and its default size and number of steps.

    The dsm version is a plain program without hints such as `prefetch` or `home=`.  The MPI version computes
    with the same functions, so they differ only in how data moves.  Each returns the result on rank 0, and
    the version in plain numpy checks both.
    """

    with_dsm: Callable[[Trial, Shared], Any]
    with_mpi: Callable[[Trial, Any], Any]
    with_numpy: Callable[[Trial], Any]
    size: int
    steps: int
    #: True if all ranks need blocks of one size, as for MPI's ``Allgather`` and ``Alltoall``.
    needs_equal_blocks: bool = False

    def fitted(self, size: int, ranks: int) -> int:
        """Return the largest size up to `size` that this number of ranks can run."""
        return size - size % ranks if self.needs_equal_blocks else size
