"""`Group`: the operations in which several ranks take part.  `dsm.worker.collectives` implements them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, SupportsIndex

from dsm.base import arguments
from dsm.base.public import public
from dsm.base.units import Duration
from dsm.errors import UsageError
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.runtime.deferred import DeferredModule
from dsm.worker.synchronization import Atomic

if TYPE_CHECKING:
    from dsm.worker.collectives import groups, operations, parts
    from dsm.worker.collectives import tasks as tasks_module
else:
    groups = DeferredModule("dsm.worker.collectives.groups")
    operations = DeferredModule("dsm.worker.collectives.operations")
    parts = DeferredModule("dsm.worker.collectives.parts")
    tasks_module = DeferredModule("dsm.worker.collectives.tasks")

#: The other ranks' error names this call.
BARRIER_AFTER_CHANGE = "barrier() after changing a private part of a shared object"


@public
class Group:
    """Some ranks of a job, which divide work and combine values among themselves.  `split` creates groups.

    A `Node` is the group of all ranks.  Except for `part`, all ranks of a group must make the same calls in
    the same order.  Each of these calls orders memory accesses among them, like `barrier`.

    A function that numba compiles can take a group, and use `rank`, `size`, `barrier` and `allreduce`.
    """

    _regions: RegionTable

    def __init__(
        self, own: operations.Collectives, every: groups.Groups, regions: RegionTable,
        atomic: Callable[..., Atomic],
    ) -> None:  # fmt: skip
        self._own, self._every, self._regions, self._atomic = own, every, regions, atomic

    def _groups(self) -> groups.Groups:
        return self._every

    def _collectives(self) -> operations.Collectives:
        return self._own

    def _check_parallel(self, what: str) -> None:
        """A node refuses `what` in the serial part of a program."""

    @property
    def rank(self) -> int:
        """Number of this worker in the group, starting at 0."""
        return self._own.rank

    @property
    def size(self) -> int:
        """Number of ranks in the group."""
        return self._own.size

    @property
    def ranks(self) -> tuple[int, ...]:
        """The number in the job of each of the group's ranks."""
        return self._own.job_ranks if type(self) is Group else tuple(range(self.size))

    @property
    def survivors(self) -> tuple[int, ...]:
        """The group's ranks that took part in its last call.  It can shrink only with replicas."""
        return self._own.barriers.last_survivors or tuple(range(self.size))

    def barrier(self, *, timeout: Duration | None = None) -> int:
        """Wait until all ranks of the group have arrived, and return this one's position, starting at 0.

        Raises
        ------
        WaitTimeoutError, BrokenBarrierError
            As in `Node.barrier`.  Once a rank has exited, the group stays broken.
        """
        if self._own.process.attachment.check_objects:
            self._own.check_objects(BARRIER_AFTER_CHANGE, timeout)
        return self._own.barriers.wait(None, None, arguments.check_timeout(timeout))

    def reset_barrier(self) -> None:
        """Repair the group after a timeout.  Ranks that are waiting in it get `BrokenBarrierError`."""
        self._own.barriers.open(None, None).reset()

    def split(self, color: Any, key: float | None = None, *, timeout: Duration | None = None) -> Group | None:
        """Divide the ranks into groups, and return this rank's.  All ranks must call this method.

        Groups work independently of each other.  Each call closes those that are no longer referenced.

        Parameters
        ----------
        color
            Ranks with equal colors form a group: a number, a string or a tuple of them.  A rank that passes
            None joins no group, and gets None.
        key
            The ranks of a group are numbered by ascending key, and then by their number here.  None: that
            number.
        timeout
            The same as in `allreduce`.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `allreduce`.
        LimitError
            A node has too many groups.

        Examples
        --------
        >>> row = node.split(node.rank // columns)  # doctest: +SKIP
        >>> total = row.allreduce(x)  # doctest: +SKIP
        """
        every = self._groups()
        own = every.split(self._collectives(), color, key, timeout)
        return None if own is None else Group(own, every, self._regions, self._atomic)

    def part(self, n_or_array: Any, axis: SupportsIndex = 0, *, rank: SupportsIndex | None = None) -> slice:
        """Return this rank's slice of a range, or of an array's axis.

        The slices of all ranks follow each other and cover everything.  For a shared array, each border moves
        to a page border if that is at most 1 % of a part away.

        Parameters
        ----------
        n_or_array
            A length, or anything that has a shape or a length.
        axis
            The axis to divide.
        rank
            The rank whose slice to return; None for this one.

        Raises
        ------
        UsageError
            An argument is invalid, or the `size` of the job is unknown.

        Examples
        --------
        >>> a[node.part(a)] += 1  # doctest: +SKIP
        """
        if rank is None:
            self._check_parallel("this rank's part")
        return parts.part(self._regions, n_or_array, axis, self.rank if rank is None else rank, self.size)

    def tasks(
        self, n: SupportsIndex, *, chunk: SupportsIndex | None = None, timeout: Duration | None = None
    ) -> Iterator[int]:
        """Iterate over this rank's share of ``range(n)``; a rank that is faster gets more indices.

        All ranks must run the loop, which begins and ends like a barrier.  If one leaves it by ``break``,
        ``return`` or an exception, the others leave it after their current tasks.

        Parameters
        ----------
        n
            The number of tasks.  All ranks must pass the same one.
        chunk
            How many consecutive indices a rank takes together.  None: one at first, and then more if they are
            quick.
        timeout
            How many seconds to wait for other ranks at the beginning, and at the end; None: no limit.

        Raises
        ------
        UsageError, WaitTimeoutError
            As in `allreduce`.
        BrokenBarrierError
            Another rank's task has raised an exception, or a rank has stopped waiting or died.

        Examples
        --------
        >>> for i in node.tasks(len(results)):  # doctest: +SKIP
        ...     results[i] = simulate(i)
        """
        return tasks_module.tasks(self._collectives(), self._atomic, n, chunk, timeout)

    def allreduce(
        self, value: Any, op: str | Callable[[Any, Any], Any] = "sum", *, timeout: Duration | None = None
    ) -> Any:
        """Combine the values of all ranks, and return the same result on every rank.

        All ranks must call this method.  With replicas, the result has the values of the `survivors`.

        Parameters
        ----------
        value
            A number, an array, a tensor, an object with its own ``+``, or a dict, list or tuple of these.
            The shapes and keys must be equal on all ranks, but any rank may pass a number instead.
        op
            ``"sum"``, ``"min"``, ``"max"``, ``"prod"`` or a binary ufunc, which combine the values item by
            item.  Any other function gets two whole values, in the order of the ranks.
        timeout
            How many seconds the whole call may wait; None: no limit.

        Returns
        -------
        object
            A value of the same form.  Tensors, and lists whose items have equal shapes, become numpy arrays.

        Raises
        ------
        UsageError
            The ranks made different calls, their values cannot be combined, or the job's `size` is unknown.
        WaitTimeoutError, BrokenBarrierError
            As in `barrier`.

        Examples
        --------
        >>> total = node.allreduce(a[node.part(a)].sum())  # doctest: +SKIP
        >>> error, best_rank = node.allreduce((error, node.rank), min)  # doctest: +SKIP
        """
        return self._collectives().allreduce(value, op, timeout)

    def broadcast(self, obj: Any = None, root: SupportsIndex = 0, *, timeout: Duration | None = None) -> Any:
        """Return the object that rank `root` passes.  All ranks must call this method.

        Parameters
        ----------
        obj
            Any picklable object; ignored on ranks other than `root`.  The root gets the object itself, and
            the others get copies.  Shared arrays in it stay shared.
        root
            The rank that sends.
        timeout
            The same as in `allreduce`.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `allreduce`.  The last is also raised if the root has died with its node.
        """
        return self._collectives().broadcast(obj, root, timeout)

    def allgather(self, obj: Any, *, timeout: Duration | None = None) -> list[Any]:
        """Return the objects of all ranks, by rank.  All ranks must call this method.

        Parameters
        ----------
        obj
            Any picklable object, which travels as in `broadcast`.
        timeout
            The same as in `allreduce`.

        Returns
        -------
        list
            One object for each rank; None for a rank that is not among the `survivors`.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `allreduce`.
        """
        return self._collectives().allgather(obj, timeout)

    def gather(
        self, obj: Any, root: SupportsIndex = 0, *, timeout: Duration | None = None
    ) -> list[Any] | None:
        """Return what `allgather` would on rank `root`, and None elsewhere.  All ranks must call this method.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `broadcast`.
        """
        return self._collectives().gather(obj, root, timeout)

    def scatter(
        self,
        objects: Iterable[Any] | None = None,
        root: SupportsIndex = 0,
        *,
        timeout: Duration | None = None,
    ) -> Any:
        """Return this rank's item of the list that rank `root` passes.  All ranks must call this method.

        Parameters
        ----------
        objects
            One picklable object for each rank, as in `alltoall`; ignored on ranks other than `root`.
        root, timeout
            The same as in `broadcast`.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `broadcast`.
        """
        return self._collectives().scatter(objects, root, timeout)

    def alltoall(self, objects: Iterable[Any], *, timeout: Duration | None = None) -> list[Any]:
        """Send item ``i`` to rank ``i``, and return this rank's items.  All ranks must call this method.

        Parameters
        ----------
        objects
            One picklable object for each rank, or an array with one row for each.  Their sizes may differ.
            They travel as in `broadcast`.
        timeout
            The same as in `allreduce`.

        Returns
        -------
        list
            One object from each rank; None from a rank that is not among the `survivors`.

        Raises
        ------
        UsageError, WaitTimeoutError, BrokenBarrierError
            As in `allreduce`.

        Examples
        --------
        >>> columns = np.vstack(node.alltoall(np.array_split(rows, node.size, axis=1)))  # doctest: +SKIP
        """
        return self._collectives().alltoall(objects, timeout)

    @property
    def _numba_type_(self) -> Any:
        """Numba reads this to find the type of an argument."""
        if "numba" not in sys.modules:  # `inspect.getmembers` reads every property
            raise AttributeError("_numba_type_")
        from dsm.worker.compat import numba_groups

        return numba_groups.GROUP

    def __repr__(self) -> str:
        return f"<dsm.Group: rank {self.rank} of {self.size}>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise UsageError("cannot send a group to another process. Call split() on each of its ranks")
