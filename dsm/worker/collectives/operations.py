"""`Node.allreduce`, `Node.broadcast` and `Node.allgather`.

The code for small values uses plain loops and few builtins.  It runs right after a context switch, when each
part of the interpreter that it touches costs a microsecond or more.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable
from typing import Any, NoReturn, SupportsIndex, TypeVar

import numpy as np

from dsm.base import arguments
from dsm.base.limits import MAX_COLLECTIVE_RANKS, MAX_ROUND_BYTES, MAX_VALUE_BYTES
from dsm.base.units import Duration
from dsm.errors import BrokenBarrierError, LimitError, UsageError
from dsm.worker.collectives import transfers
from dsm.worker.collectives.encoding import decode, encode
from dsm.worker.collectives.reductions import Reduction, describe, fold, operand_of, reduction_for, tree_dtype
from dsm.worker.collectives.rounds import RanksLostError, Rounds
from dsm.worker.runtime.attachment import HOW_TO_START, Attachment
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.synchronization.contributions import Contribution, LargeArray, LargeObject, WholeObject
from dsm.worker.synchronization.table import ObjectTable

T = TypeVar("T")

#: The most bytes of a contribution that are not its value's contents.
_OVERHEAD_BYTES = 128
#: Values are small if those of all ranks together have at most this size, or each has the second size.
_SMALL_TOTAL_BYTES, _ALWAYS_SMALL_BYTES = 48 * 1024, 128
#: All ranks must agree on whether an array is large, even if their dtypes differ.
_TYPICAL_ITEM_BYTES = 8


class Collectives:
    """The collective operations of one rank."""

    def __init__(self, attachment: Attachment, objects: ObjectTable) -> None:
        if attachment.job_size is None and attachment.size != 1:
            raise UsageError(f"cannot call a collective operation: the job's size is unknown. {HOW_TO_START}")
        self.size = attachment.job_size or 1
        if self.size > MAX_COLLECTIVE_RANKS:
            raise LimitError(
                f"cannot call a collective operation: the job has more than {MAX_COLLECTIVE_RANKS} ranks. "
                "Use shared arrays and barriers"
            )
        if self.size > 1 and attachment.attached.shares_rank:
            raise UsageError(
                f"cannot call a collective operation: rank {attachment.rank} belongs to another process, "
                "such as this one's parent. Call it there, and run one job at a time on a node"
            )
        self.rank = attachment.rank if self.size > 1 else 0
        #: The size of a small value if only one rank has one, and if all ranks do.
        self._root_room = min(MAX_VALUE_BYTES, MAX_ROUND_BYTES // self.size) - _OVERHEAD_BYTES
        self._room = min(self._root_room, max(_ALWAYS_SMALL_BYTES, _SMALL_TOTAL_BYTES // self.size))
        self._objects = objects
        self._rounds = Rounds(attachment, objects, self.size, self._root_room)
        self._in_use = False
        self._broadcast_calls = [f"broadcast(root={root})" for root in range(self.size)]

    @property
    def serial(self) -> int:
        """A number that changes with each operation."""
        return self._objects.serial

    def allreduce(self, value: Any, op: object, timeout: Duration | None) -> Any:
        """See `Node.allreduce`."""
        try:
            reduction, kind = reduction_for(op), type(value)
            if kind is float or kind is int or kind is np.float64 or kind is np.int64:
                call, items = reduction.call_for_numbers, 1
            else:
                value = operand_of(value, reduction)
                call, items = describe(reduction.name, value.shape), value.size
        except Exception as error:
            self.refuse("allreduce()", error, timeout)
        reduce = self._reduce_large if items * _TYPICAL_ITEM_BYTES > self._room else self._reduce_everywhere
        return self._run(reduce, call, value, reduction, timeout)

    def broadcast(self, obj: Any, root: SupportsIndex, timeout: Duration | None) -> Any:
        """See `Node.broadcast`."""
        if type(root) is not int or not 0 <= root < self.size:
            try:
                root = arguments.check_count(root, "root", 0, self.size - 1)
            except UsageError as error:
                self.refuse("broadcast()", error, timeout)
        own = obj if root == self.rank else None
        objects = self._run(self._gather, self._broadcast_calls[root], own, self._root_room, timeout)
        if len(objects) == self.size:
            return objects[root]
        if root not in self._rounds.ranks:
            raise BrokenBarrierError(
                f"cannot broadcast: rank {root} has died with its node. Choose a root from node.survivors"
            )
        return objects[self._rounds.ranks.index(root)]

    def allgather(self, obj: Any, timeout: Duration | None) -> list[Any]:
        """See `Node.allgather`."""
        return list(map(self.gather("allgather()", obj, timeout).get, range(self.size)))

    def gather(
        self, call: str, obj: Any, timeout: Duration | None, periodic: PeriodicCheck | None = None
    ) -> dict[int, Any]:
        """Return the objects of the surviving ranks, which must all pass the same `call`.

        `periodic` runs until all ranks have arrived.
        """
        gather = self._gather if periodic is None else functools.partial(self._gather, periodic=periodic)
        objects = self._run(gather, call, obj, self._room, timeout)
        return dict(zip(self._rounds.ranks, objects, strict=True))

    def refuse(self, call: str, error: Exception, timeout: Duration | None) -> NoReturn:
        """Raise `error`, and make the other ranks' calls fail too."""
        self._run(self._fail, call, error, None, timeout)
        raise AssertionError

    def _fail(self, call: str, error: Exception, _: object, deadline: float) -> None:
        self._rounds.report(call, error, deadline)
        raise error

    def _run(
        self, operation: Callable[..., T], call: str, obj: Any, option: object, timeout: Duration | None
    ) -> T:
        """Call ``operation(call, obj, option, deadline)``, and again whenever it loses ranks."""
        try:
            seconds = None if timeout is None else arguments.check_timeout(timeout)
        except UsageError as error:
            self.refuse(call, error, None)
        deadline = math.inf if seconds is None else time.monotonic() + seconds
        if self._in_use:
            raise UsageError(
                "cannot call a collective operation: this process is already in one. Use only one thread"
            )
        try:
            self._in_use = True  # no call follows the test, so no other thread or handler has run
            while True:
                try:
                    return operation(call, obj, option, deadline)
                except RanksLostError:
                    continue
        except BaseException:
            self._rounds.count_failure()
            raise
        finally:
            self._in_use = False

    def _reduce_large(self, call: str, array: Any, reduction: Reduction, deadline: float) -> Any:
        dtype = tree_dtype(reduction.ufunc, array.dtype)
        own = None if dtype is None else LargeArray(dtype)
        first = self._rounds.meet(call, own, deadline)
        if own is not None and len(first) > 1 and all(each.value == own for each in first):
            work = functools.partial(transfers.reduce_array, array=array, ufunc=reduction.ufunc)
            return self._rounds.transfer(first, work, deadline)
        return self._reduce_everywhere(call, array, reduction, deadline)

    def _reduce_everywhere(self, call: str, value: Any, reduction: Reduction, deadline: float) -> Any:
        return fold(reduction, self._gather(call, value, self._room, deadline))

    def _gather(
        self, call: str, obj: Any, room: int, deadline: float, periodic: PeriodicCheck | None = None
    ) -> list[Any]:
        """Return the objects of `Rounds.ranks`."""
        try:
            value, parts = encode(obj, room)
        except Exception as error:
            self._rounds.report(call, error, deadline)
            raise
        first = self._rounds.meet(call, value, deadline, periodic)
        for each in first:
            if type(each.value) is LargeObject and len(first) > 1:
                self._receive_large(first, parts, deadline)
        objects = []
        for each in first:
            objects.append(obj if each.rank == self.rank else decode(each.value))
        return objects

    def _receive_large(self, first: list[Contribution], own: list[Any], deadline: float) -> None:
        """Replace each `LargeObject` in the round `first` with its contents."""
        counts = {each.rank: each.value.parts for each in first if type(each.value) is LargeObject}
        work = functools.partial(transfers.gather_parts, own=own, counts=counts)
        parts = self._rounds.transfer(first, work, deadline)
        for each in first:
            if each.rank in counts:
                each.value = WholeObject(parts[each.rank])

    def close(self) -> None:
        """Close the channels.  A thread that is still using them closes them itself when its call fails."""
        if not self._in_use:
            self._rounds.disconnect()

    def abandon(self) -> None:
        """See `Channels.abandon`."""
        self._rounds.abandon()
