"""The collective operations of a job or a group; `dsm.worker.group` documents them.

The code for small values uses plain loops and few builtins.  It runs right after a context switch, when each
part of the interpreter that it touches costs a microsecond or more.
"""

import contextlib
import functools
import itertools
import math
import pickle
import time
from collections.abc import Callable, Iterator, Mapping, Set, Sized
from typing import Any, NoReturn, SupportsIndex

import numpy as np

from dsm.base import arguments
from dsm.base.units import Duration
from dsm.errors import BrokenBarrierError, DSMError, UsageError
from dsm.worker.collectives import transfers
from dsm.worker.collectives.channels import Pattern
from dsm.worker.collectives.encoding import Parts, decode, encode, pickled, size_of, unpickled
from dsm.worker.collectives.leaves import Combiner, operand_of, outline_of
from dsm.worker.collectives.reductions import UNSUPPORTED, Reduction, fold, reduction_for
from dsm.worker.collectives.rounds import RanksLostError, Rounds
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.synchronization import Atomic
from dsm.worker.synchronization.barriers import Barriers
from dsm.worker.synchronization.contributions import LargeObject, Parcels, Value, WholeObject

_NUMBERS = frozenset({float, int, np.float64, np.int64})
_ALL_PAIRS = Pattern(is_direct=True)


class Process:
    """What all groups of an attachment share.  It has room for one value, so it makes one call at a time."""

    def __init__(self, attachment: Attachment) -> None:
        self.attachment = attachment
        self.is_in_call = False


class Collectives:
    """The operations of one rank.  `job_ranks` has the number in the job of each of its group's ranks."""

    def __init__(self, process: Process, barriers: Barriers, rank: int, job_ranks: tuple[int, ...]) -> None:
        self.rank, self.size, self.job_ranks = rank, len(job_ranks), job_ranks
        self.process, self.barriers = process, barriers
        self.rounds = Rounds(process.attachment, barriers, rank, self.size)
        #: The number of calls so far, and the counters of `tasks`, which are destroyed with the group.
        self.calls = 0
        self.atomics: list[Atomic] = []
        self._broadcast_calls = [f"broadcast(root={root})" for root in range(self.size)]

    # -- the operations ----------------------------------------------------------------------------------

    def allreduce(self, value: Any, op: object, timeout: Duration | None) -> Any:
        """See `Group.allreduce`."""
        try:
            reduction = reduction_for(op)
            if type(value) not in _NUMBERS and reduction.ufunc:
                value = operand_of(value, reduction)
        except Exception as error:
            self.refuse("allreduce()", error, timeout)
        return self.run(self._reduce, reduction.call, value, reduction, timeout)

    def broadcast(self, obj: Any, root: SupportsIndex, timeout: Duration | None) -> Any:
        """See `Group.broadcast`."""
        if type(root) is not int or not 0 <= root < self.size:
            root = self._check_root("broadcast()", root, timeout)
        own, room = obj if root == self.rank else None, self.rounds.root_room
        objects = self.run(self.exchange, self._broadcast_calls[root], own, room, timeout)
        return objects[root if len(objects) == self.size else self._position_of(root, "broadcast")]

    def allgather(self, obj: Any, timeout: Duration | None) -> list[Any]:
        """See `Group.allgather`."""
        return list(map(self.share("allgather()", obj, timeout).get, range(self.size)))

    def gather(self, obj: Any, root: SupportsIndex, timeout: Duration | None) -> list[Any] | None:
        """See `Group.gather`."""
        root = self._check_root("gather()", root, timeout)
        route = functools.partial(self._route, receives=root == self.rank, room=self.rounds.room)
        received = self.run(route, f"gather(root={root})", {root: obj}, Pattern(True, root), timeout)
        self._position_of(root, "gather")
        return list(map(received.get, range(self.size))) if root == self.rank else None

    def scatter(self, objects: Any, root: SupportsIndex, timeout: Duration | None) -> Any:
        """See `Group.scatter`."""
        root = self._check_root("scatter()", root, timeout)
        own = self._by_rank("scatter()", objects, timeout) if root == self.rank else {}
        route = functools.partial(self._route, receives=True, room=self.rounds.root_room)
        received = self.run(route, f"scatter(root={root})", own, Pattern(True, root), timeout)
        self._position_of(root, "scatter")
        return received[root]

    def alltoall(self, objects: Any, timeout: Duration | None) -> list[Any]:
        """See `Group.alltoall`."""
        own = self._by_rank("alltoall()", objects, timeout)
        route = functools.partial(self._route, receives=True, room=self.rounds.room)
        return list(map(self.run(route, "alltoall()", own, _ALL_PAIRS, timeout).get, range(self.size)))

    def share(
        self, call: str, obj: Any, timeout: Duration | None, periodic: PeriodicCheck | None = None
    ) -> dict[int, Any]:
        """Return the objects of the surviving ranks, which must all pass the same `call`.

        `periodic` runs until all ranks have arrived.
        """
        exchange = self.exchange if periodic is None else functools.partial(self.exchange, periodic=periodic)
        objects = self.run(exchange, call, obj, self.rounds.room, timeout)
        return dict(zip(self.rounds.ranks, objects, strict=True))

    # -- arguments and errors ----------------------------------------------------------------------------

    def _check_root(self, call: str, root: SupportsIndex, timeout: Duration | None) -> int:
        try:
            return arguments.check_count(root, "root", 0, self.size - 1)
        except UsageError as error:
            self.refuse(call, error, timeout)

    def _position_of(self, root: int, verb: str) -> int:
        if root not in self.rounds.ranks:
            raise BrokenBarrierError(
                f"cannot {verb}: rank {root} has died with its node. Choose a root from the survivors"
            )
        return self.rounds.ranks.index(root)

    def _by_rank(self, call: str, objects: Any, timeout: Duration | None) -> dict[int, Any]:
        advice = f"Pass a list with one item for each of the {self.size} ranks"
        try:
            if isinstance(objects, Mapping | Set | str | bytes) or not np.iterable(objects):
                raise UsageError(f"cannot call {call} with {arguments.short_repr(objects)}. {advice}")
            items = list(itertools.islice(objects, self.size + 1))
            if len(items) != self.size:
                count = len(objects) if isinstance(objects, Sized) else "a different number of"
                raise UsageError(f"cannot call {call} with {count} item{'s' * (count != 1)}. {advice}")
        except Exception as error:
            self.refuse(call, error, timeout)
        return dict(enumerate(items))

    def refuse(self, call: str, error: Exception, timeout: Duration | None) -> NoReturn:
        """Raise `error`, and make the other ranks' calls fail too."""
        self.run(self._fail, call, error, None, timeout)
        raise AssertionError

    def check_objects(self, call: str, timeout: Duration | None) -> None:
        """Refuse a call if this process has changed the private parts of a shared object."""
        try:
            if check := self.process.attachment.check_objects:
                check()
        except UsageError as error:
            self.refuse(call, error, timeout)

    def _fail(self, call: str, error: Exception, _: object, deadline: float) -> None:
        self.rounds.report(call, error, deadline)
        raise error

    @contextlib.contextmanager
    def reporting(self, call: str, deadline: float) -> Iterator[None]:
        """If the block fails, make the other ranks' next round fail too."""
        try:
            yield
        except Exception as error:
            self.rounds.report(call, error, deadline)
            raise

    def run[T](
        self, operation: Callable[..., T], call: str, obj: Any, option: object, timeout: Duration | None
    ) -> T:
        """Call ``operation(call, obj, option, deadline)``, and again whenever it loses ranks."""
        try:
            seconds = None if timeout is None else arguments.check_timeout(timeout)
        except UsageError as error:
            self.refuse(call, error, None)
        if self.process.attachment.check_objects and operation != self._fail:
            self.check_objects(call, timeout)
        deadline = math.inf if seconds is None else time.monotonic() + seconds
        process = self.process
        if process.is_in_call:
            raise UsageError(
                "cannot call a collective operation: this process is already in one. Use only one thread"
            )
        try:
            process.is_in_call = True  # no call follows the test, so no other thread or handler has run
            self.calls += 1
            while True:
                try:
                    return operation(call, obj, option, deadline)
                except RanksLostError:
                    continue
        except BaseException:
            self.rounds.count_failure()
            raise
        finally:
            process.is_in_call = False

    # -- moving values -----------------------------------------------------------------------------------

    def exchange(
        self, call: str, obj: Any, room: int, deadline: float, periodic: PeriodicCheck | None = None,
        encoder: Callable[[Any, int], tuple[Value, Parts]] = encode,
    ) -> list[Any]:  # fmt: skip
        """Return the objects of `Rounds.ranks`."""
        try:
            value, parts = encoder(obj, room)
        except Exception as error:
            self._fail(call, error, None, deadline)
        first = self.rounds.meet(call, value, deadline, periodic)
        for each in first:
            if type(each.value) is LargeObject and len(first) > 1:
                senders = {it.rank for it in first if type(it.value) is LargeObject}
                work = functools.partial(transfers.gather_parts, own=parts, senders=senders)
                received = self.rounds.transfer(work, deadline)
                for sender in (it for it in first if it.rank in senders):
                    sender.value = WholeObject(received[sender.rank])
        objects = []
        for each in first:
            objects.append(obj if each.rank == self.rank else decode(each.value))
        return objects

    def _route(
        self, call: str, objects: dict[int, Any], pattern: Pattern, deadline: float, receives: bool, room: int
    ) -> dict[int, Any]:
        """Send each rank its object, and return those for this rank by sender."""
        with self.reporting(call, deadline):
            own = {rank: pickled(each) for rank, each in objects.items() if rank != self.rank}
        is_small = sum(map(size_of, own.values())) <= room
        first = self.rounds.meet(call, Parcels(own) if is_small else LargeObject(), deadline)
        parts: dict[int, Parts] = {
            each.rank: each.value.parts[self.rank]
            for each in first
            if type(each.value) is Parcels and self.rank in each.value.parts
        }
        senders = {each.rank for each in first if type(each.value) is LargeObject}
        if senders and len(first) > 1:
            own, senders = {} if is_small else own, senders if receives else set()
            work = functools.partial(transfers.route_parts, pattern=pattern, own=own, senders=senders)
            parts |= self.rounds.transfer(work, deadline, pattern)
        received = {rank: unpickled(each) for rank, each in parts.items()}
        return received | ({self.rank: objects[self.rank]} if self.rank in objects else {})

    def _reduce(self, call: str, own: Any, reduction: Reduction, deadline: float) -> Any:
        room, outline = self.rounds.room, own
        if type(own) not in _NUMBERS:
            if reduction.ufunc is None:  # the function may change its arguments
                with self.reporting(call, deadline):
                    outline = unpickled(list(map(bytearray, _copied(pickled, own))))
            else:
                outline = outline_of(own, reduction, room if self.size > 1 else 2**63)
        outlines = self.exchange(call, outline, room, deadline, None, _encode_copy)
        if _NUMBERS.issuperset(map(type, outlines)) or reduction.ufunc is None:
            return fold(reduction, outlines)
        ranks = self.rounds.ranks

        def allgather(leaf: Any) -> list[Any]:
            if len(leaves := self.exchange(call, leaf, room, deadline, None, _encode_copy)) != len(ranks):
                raise RanksLostError
            return leaves

        def reduce_array(array: Any) -> Any:
            if len(ranks) == 1:
                return fold(reduction, [array])
            work = functools.partial(transfers.reduce_array, array=array, ufunc=reduction.ufunc)
            return self.rounds.transfer(work, deadline)

        return Combiner(reduction, ranks, reduce_array, allgather).combine(outlines, own)


def _encode_copy(obj: Any, room: int) -> tuple[Value, Parts]:
    """Other ranks compute with the value when this one may already be changing its shared arrays."""
    return encode(obj, room) if type(obj) in _NUMBERS else _copied(encode, obj, room)


def _copied[T](encoder: Callable[..., T], *given: Any) -> T:
    try:
        return encoder(*given, copies=True)
    except DSMError:
        raise
    except (*UNSUPPORTED, pickle.PickleError) as error:
        raise UsageError(f"cannot reduce the value: {error}. Pass a value that can be pickled") from error
