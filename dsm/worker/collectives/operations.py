"""`Node.allreduce`, `Node.broadcast` and `Node.allgather`."""

from __future__ import annotations

import functools
import math
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn, SupportsIndex

import numpy as np

from dsm.base import arguments
from dsm.base.limits import MAX_BOARD_BYTES, MAX_COLLECTIVE_RANKS, MAX_VALUE_BYTES
from dsm.base.units import Duration
from dsm.errors import BrokenBarrierError, LimitError, UsageError
from dsm.worker.collectives import reductions, transfers
from dsm.worker.collectives.encoding import decode, encode
from dsm.worker.collectives.reductions import Reduction
from dsm.worker.collectives.rounds import RanksLostError, Rounds
from dsm.worker.runtime.attachment import HOW_TO_START, Attachment
from dsm.worker.synchronization.contributions import Contribution, LargeArray, LargeObject, SmallObject
from dsm.worker.synchronization.handle import ObjectTable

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
        self.rank = attachment.rank if self.size > 1 else 0
        #: The size of a small value if only one rank has one, and if all ranks do.
        self._root_room = min(MAX_VALUE_BYTES, MAX_BOARD_BYTES // self.size) - _OVERHEAD_BYTES
        self._room = min(self._root_room, max(_ALWAYS_SMALL_BYTES, _SMALL_TOTAL_BYTES // self.size))
        self._rounds = Rounds(attachment, objects, self.size, self._root_room)
        self._in_use = threading.Lock()

    @property
    def serial(self) -> int:
        """A number that changes with each operation."""
        return self._rounds.serial

    def allreduce(self, value: Any, op: object, timeout: Duration | None) -> Any:
        """See `Node.allreduce`."""
        try:
            reduction, kind = reductions.reduction_for(op), type(value)
            if kind is float or kind is int:
                shape = ()
            elif kind is np.float64:
                value, shape = float(value), ()
            else:
                value = reductions.operand_of(value, reduction)
                shape = value.shape
        except Exception as error:
            self.refuse("allreduce()", error, timeout)
        return self._run(self._reduce, timeout, reductions.describe(reduction.name, shape), value, reduction)

    def broadcast(self, obj: Any, root: SupportsIndex, timeout: Duration | None) -> Any:
        """See `Node.broadcast`."""
        try:
            root = arguments.check_count(root, "root", 0, self.size - 1)
        except UsageError as error:
            self.refuse("broadcast()", error, timeout)
        own = obj if root == self.rank else None
        objects = self._run(self._gather, timeout, f"broadcast(root={root})", own, self._root_room)
        if root not in objects:
            raise BrokenBarrierError(
                f"cannot broadcast: rank {root} has died with its node. Choose a root from node.survivors"
            )
        return objects[root]

    def allgather(self, obj: Any, timeout: Duration | None) -> list[Any]:
        """See `Node.allgather`."""
        return list(map(self.gather("allgather()", obj, timeout).get, range(self.size)))

    def gather(self, call: str, obj: Any, timeout: Duration | None) -> dict[int, Any]:
        """Return the objects of the surviving ranks, which must all pass the same `call`."""
        objects: dict[int, Any] = self._run(self._gather, timeout, call, obj, self._room)
        return objects

    def refuse(self, call: str, error: Exception, timeout: Duration | None) -> NoReturn:
        """Raise `error`, and make the other ranks' calls fail too."""
        self._run(self._rounds.report, timeout, call, error)
        raise error

    def _run(self, operation: Callable[..., Any], timeout: Duration | None, *operands: Any) -> Any:
        """Call ``operation(*operands, deadline)``."""
        seconds = None if timeout is None else arguments.check_timeout(timeout)
        deadline = math.inf if seconds is None else time.monotonic() + seconds
        if self._in_use.locked():
            raise UsageError(
                "cannot call a collective operation: this process is already in one. Use only one thread"
            )
        with self._in_use:
            while True:
                try:
                    return operation(*operands, deadline)
                except RanksLostError:
                    continue
                except BaseException:  # other ranks may be waiting at the channels
                    self._rounds.disconnect()
                    raise

    def _reduce(self, call: str, value: Any, reduction: Reduction, deadline: float) -> Any:
        if type(value) is np.ndarray and value.size * _TYPICAL_ITEM_BYTES > self._room:
            dtype = reductions.tree_dtype(reduction.ufunc, value.dtype)
            own = None if dtype is None else LargeArray(dtype)
            first = self._rounds.meet(call, own, deadline)
            if own is not None and len(first) > 1 and all(each.value == own for each in first):
                work = functools.partial(transfers.reduce_array, array=value, ufunc=reduction.ufunc)
                return self._rounds.transfer(first, work, deadline)
        return reductions.fold(reduction, list(self._gather(call, value, self._room, deadline).values()))

    def _gather(self, call: str, obj: Any, room: int, deadline: float) -> dict[int, Any]:
        try:
            value, parts = encode(obj, room)
        except Exception as error:
            self._rounds.report(call, error, deadline)
            raise
        first = self._rounds.meet(call, value, deadline)
        for each in first:
            if type(each.value) is LargeObject and len(first) > 1:
                self._receive_large(first, parts, deadline)
        objects = {}
        for each in first:  # a comprehension would cost one more call
            objects[each.rank] = obj if each.rank == self.rank else decode(each.value)
        return objects

    def _receive_large(self, first: list[Contribution], own: list[Any], deadline: float) -> None:
        """Replace each `LargeObject` in the round `first` with its contents."""
        counts = {each.rank: each.value.parts for each in first if type(each.value) is LargeObject}
        work = functools.partial(transfers.gather_parts, own=own, counts=counts)
        parts = self._rounds.transfer(first, work, deadline)
        for each in first:
            if each.rank in counts:
                each.value = SmallObject(parts[each.rank])

    def close(self) -> None:
        """Close the channels.  A thread that is still using them closes them itself when its call fails."""
        if not self._in_use.locked():
            self._rounds.disconnect()

    def abandon(self) -> None:
        """See `Channels.abandon`."""
        self._rounds.abandon()
