"""The items of `Node.map`.  They travel only to the ranks that run them.

Rank 0 pickles them in *batches* of consecutive items, and stores these in a shared array.  A rank unpickles a
batch when it draws one of its items, so only those pages reach its node.  An object that many batches contain
gets an entry in the catalog instead.
"""

import bisect
import collections
import contextlib
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from dsm.errors import DSMError, LimitError, UsageError
from dsm.worker.collectives.encoding import Parts
from dsm.worker.group import Group
from dsm.worker.loops.pickles import pickling
from dsm.worker.loops.pickles.snapshots import Snapshot
from dsm.worker.loops.process import streams
from dsm.worker.loops.rank import SharedMemory
from dsm.worker.loops.state import packing
from dsm.worker.loops.state.codec import Codec, has_identity
from dsm.worker.loops.state.messages import Event, Note
from dsm.worker.loops.state.reach import Reach

_LABEL = "the items"
#: A batch with several items has at most this size.
_BATCH_BYTES = _PAGE_BYTES = 64 * 1024
#: Up to this size, sending all batches to all ranks takes less time than creating an array.
_INLINE_BYTES = 256 * 1024
#: An object in so many batches gets an entry.  With a lower number, overlapping pairs would reach all ranks.
_MOST_BATCHES = 4
#: Takes the place of an entry's number in the reference to a batch's member.
_MEMBER = -2


class Layout(NamedTuple):
    """Where the other ranks find the batches."""

    #: The first item of each batch, and then the number of items.
    starts: list[int]
    #: For each batch, where its parts begin in `data`, and where the last one ends.
    offsets: list[list[int]]
    data: Any
    #: See `streams`.
    keys: dict[str, bytes]


class _Batch(NamedTuple):
    """The items of each iterable, their members, and the objects from the catalog by their ids."""

    columns: list[Any]
    members: list[Any]
    foreign: dict[int, Any]


class Items:
    """Runs one rank's items."""

    layout: Layout

    def __init__(self) -> None:
        self.notes: list[Note] = []

    def _open(self, number: int) -> _Batch:
        raise NotImplementedError

    def _finish(self, batch: _Batch, results: dict[int, Any]) -> Any:
        """Return the form in which the call returns a batch's results."""
        return results

    def run(self, job: Group, function: Any, may_change: bool) -> list[tuple[int, Any]]:
        """Return the number and the results of each batch in which this rank has had items."""
        starts, done = self.layout.starts, list[tuple[int, Any]]()
        start = stop = 0
        with streams.of_items(self.layout.keys) as random, contextlib.ExitStack() as current:
            try:
                for index in job.tasks(starts[-1]):
                    if not start <= index < stop:
                        current.close()
                        number = bisect.bisect(starts, index) - 1
                        start, stop = starts[number : number + 2]
                        columns, results = current.enter_context(self._batch(number, may_change, done))
                    random.start(index)
                    results[index] = function(*[column[index - start] for column in columns])
            finally:
                self.notes += [Note(Event.DREW_NUMBERS, name=name) for name in random.drawn()]
        return done

    @contextlib.contextmanager
    def _batch(self, number: int, may_change: bool, done: list[tuple[int, Any]]) -> Any:
        batch, results = self._open(number), dict[int, Any]()
        snapshot = None if may_change else Snapshot(batch.columns, batch.foreign)
        yield batch.columns, results
        if snapshot and snapshot.has_changed():
            raise UsageError(
                "the function has changed the items, which are private. Other ranks get copies, so such "
                "changes would be lost. Change a copy.deepcopy() of the item, and return it. If the script "
                "does not use the items again, pass node.allow_changes(items) to map()"
            )
        done.append((number, self._finish(batch, results)))


class RootItems(Items):
    """On rank 0, which uses the original items."""

    def __init__(self, memory: SharedMemory, ranks: int, columns: list[Sequence[Any]]) -> None:
        super().__init__()
        self._memory, self._ranks, self._columns = memory, ranks, columns
        self._batches: list[_Batch] = []
        self._array: Any = None
        #: How many batches have had each member or long text, by its id.
        self._sightings = collections.Counter[int]()

    def stage(self, reach: Reach) -> Layout:
        """Reach all that the items refer to, and store their pickles."""
        is_final = False
        while not is_final:  # an entry may have taken over a member of an earlier batch
            starts, pickles = self._divide(reach)
            reach.expand()
            is_final = all(reach.members.keys().isdisjoint(map(id, each.members)) for each in self._batches)
        offsets, parts = list[list[int]](), list[Any]()
        for each in pickles if self._ranks > 1 else ():
            offsets.append(
                list(itertools.accumulate(map(len, each), initial=offsets[-1][-1] if offsets else 0))
            )
            parts += [np.frombuffer(part, "u1") for part in each]
        self.layout = Layout(starts, offsets, self._store(parts), streams.keys(streams.fingerprints(), {}))
        return self.layout

    def _store(self, parts: list[Any]) -> Any:
        """Join the parts in a shared array or, if they are small or the nodes lack room, in the message."""
        if (size := sum(map(len, parts))) > _INLINE_BYTES:
            with contextlib.suppress(LimitError):
                self._array = self._memory.array(
                    None, size, "u1", consistency="sequential", page_size=_PAGE_BYTES, replicas=0
                )
                self._memory.prefetch(self._array, write=True)
                np.concatenate(parts, out=self._array)
                self._memory.check()
                return self._array
            self.close()
        return np.concatenate([np.empty(0, "u1"), *parts])

    def _divide(self, reach: Reach) -> tuple[list[int], list[Parts]]:
        count, size = min(map(len, self._columns)), 16
        starts, pickles, self._batches = [0], [], []
        self._sightings.clear()
        while (start := starts[-1]) < count:
            stop = min(start + size, count)
            batch, parts, texts = self._pickled([column[start:stop] for column in self._columns], reach)
            nbytes = sum(map(len, parts))
            size = max(1, min(4 * size, (stop - start) * _BATCH_BYTES // (2 * nbytes)))
            if nbytes > _BATCH_BYTES and stop - start > 1:
                continue
            starts.append(stop)
            pickles.append(parts)
            self._batches.append(batch)
            self._sightings.update([*map(id, batch.members), *texts])
            for member in batch.members:
                if self._sightings[id(member)] == _MOST_BATCHES:
                    reach.reference(member, _LABEL)
        return starts, pickles

    def _pickled(self, columns: list[Any], reach: Reach) -> tuple[_Batch, Parts, set[int]]:
        batch, texts = _Batch(columns, [], {}), set[int]()
        seen = {id(columns), id(batch.members), *map(id, columns)}

        def refer(obj: Any) -> Any:
            key = id(obj)
            if key in seen:
                return None
            if type(obj) in (str, bytes) and self._sightings[key] < _MOST_BATCHES:
                return texts.add(key)
            is_data = isinstance(obj, np.ndarray) and not (
                key in reach.members or key in reach.catalog.changeable
            )
            if not is_data and (reference := reach.inner_reference(obj, _LABEL)) is not None:
                batch.foreign[key] = obj
                return reference
            if packing.is_mutable(obj):
                seen.add(key)
                batch.members.append(obj)
            return None

        pickler = pickling.Pickler(refer)
        with packing.sending(_LABEL):
            pickler.dump(columns)
            pickler.dump(batch.members)
        return batch, pickler.parts(), texts

    def _open(self, number: int) -> _Batch:
        return self._batches[number]

    def collect(self, shares: list[list[tuple[int, Any]]], codec: Codec) -> list[Any]:
        """Return the results in order, given what `run` has returned on each rank."""
        ordered: list[Any] = [None] * self.layout.starts[-1]
        for rank, share in enumerate(shares):
            for number, results in share:
                members = self._batches[number].members

                def resolve(reference: Any, members: list[Any] = members) -> Any:
                    is_member = type(reference) is tuple and reference[0] == _MEMBER
                    return members[reference[1]] if is_member else codec.resolve(reference)

                found = Codec(codec.refer, resolve).unpickled(results) if rank else results
                for index, result in found.items():
                    ordered[index] = result
        return ordered

    def close(self) -> None:
        """Free the shared array."""
        if self._array is not None:
            with contextlib.suppress(DSMError):
                self._memory.destroy(self._array)
            self._array = None


class ReceivedItems(Items):
    """On the other ranks."""

    def __init__(self, layout: Layout, codec: Codec) -> None:
        super().__init__()
        self.layout, self._codec = layout, codec

    def _open(self, number: int) -> _Batch:
        foreign = {}

        def resolve(reference: Any) -> Any:
            obj = self._codec.resolve(reference)
            foreign[id(obj)] = obj
            return obj

        bounds = itertools.pairwise(self.layout.offsets[number])
        unpickler = pickling.Unpickler(
            [self.layout.data[start:stop].copy() for start, stop in bounds], resolve
        )
        return _Batch(unpickler.load(), unpickler.load(), foreign)

    def _finish(self, batch: _Batch, results: dict[int, Any]) -> Any:
        members = {id(each): (_MEMBER, at) for at, each in enumerate(batch.members) if has_identity(each)}
        codec = Codec(lambda obj: members.get(id(obj)) or self._codec.refer(obj), self._codec.resolve)
        return codec.pickled_result(results)
