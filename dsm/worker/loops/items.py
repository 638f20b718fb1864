"""The items of `Node.map`.  They travel only to the ranks that run them.

Rank 0 pickles them in *pieces* of consecutive items, and stores these in a shared array.  A rank unpickles a
piece when it draws one of its items, so only those pages reach its node.  An object that many pieces contain
gets an entry in the catalog instead.
"""

from __future__ import annotations

import bisect
import collections
import contextlib
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from dsm.errors import DSMError, UsageError
from dsm.worker.collectives.encoding import Parts
from dsm.worker.loops.pickles import pickling
from dsm.worker.loops.pickles.snapshots import Snapshot
from dsm.worker.loops.process import streams
from dsm.worker.loops.state import packing
from dsm.worker.loops.state.codec import Codec, has_identity
from dsm.worker.loops.state.messages import Event, Note
from dsm.worker.loops.state.reach import Reach

_LABEL = "the items"
#: A piece with several items has at most this size.
_PIECE_BYTES = _PAGE_BYTES = 64 * 1024
#: Up to this size, sending all pieces to all ranks takes less time than creating an array.
_INLINE_BYTES = 256 * 1024
#: An object in so many pieces gets an entry.  With a lower number, overlapping pairs would reach all ranks.
_MOST_PIECES = 4
#: Takes the place of an entry's number in the reference to a piece's member.
_MEMBER = -1


class Layout(NamedTuple):
    """Where the other ranks find the pieces."""

    #: The first item of each piece, and then the number of items.
    starts: list[int]
    #: For each piece, where its parts begin in `data`, and where the last one ends.
    offsets: list[list[int]]
    data: Any
    #: See `streams`.
    keys: dict[str, bytes]


class _Piece(NamedTuple):
    """The items of each iterable, their members, and the objects from the catalog by their ids."""

    columns: list[Any]
    members: list[Any]
    foreign: dict[int, Any]


class Items:
    """Runs one rank's items."""

    layout: Layout

    def __init__(self) -> None:
        self.notes: list[Note] = []

    def _open(self, number: int) -> _Piece:
        raise NotImplementedError

    def _finish(self, piece: _Piece, results: dict[int, Any]) -> Any:
        """Return the form in which the call returns a piece's results."""
        return results

    def run(self, node: Any, function: Any, may_change: bool) -> list[tuple[int, Any]]:
        """Return the number and the results of each piece in which this rank has had items."""
        starts, keys, drawn = self.layout.starts, self.layout.keys, set[str]()
        done: list[tuple[int, Any]] = []
        number = start = stop = 0
        with streams.interrupted(), contextlib.ExitStack() as current:
            for index in node.tasks(starts[-1]):
                if not start <= index < stop:
                    current.close()
                    number = bisect.bisect(starts, index) - 1
                    start, stop = starts[number : number + 2]
                    columns, results = current.enter_context(self._piece(number, may_change, done))
                streams.seed(keys, f"item {index}")
                results[index] = function(*[column[index - start] for column in columns])
                drawn.update(streams.newly_used())
        self.notes += [Note(Event.DREW_NUMBERS, name=name) for name in drawn]
        return done

    @contextlib.contextmanager
    def _piece(self, number: int, may_change: bool, done: list[tuple[int, Any]]) -> Any:
        piece, results = self._open(number), dict[int, Any]()
        snapshot = None if may_change else Snapshot(piece.columns, piece.foreign)
        yield piece.columns, results
        if snapshot and snapshot.has_changed():
            raise UsageError(
                "the function has changed the items, which are private. Other ranks get copies, so such "
                "changes would be lost. Return the new item from the function. If the changes do not matter, "
                "pass the list to node.allow_changes()"
            )
        done.append((number, self._finish(piece, results)))


class OwnItems(Items):
    """On rank 0, which uses the original items."""

    def __init__(self, node: Any, columns: list[Sequence[Any]]) -> None:
        super().__init__()
        self._node, self._columns = node, columns
        self._pieces: list[_Piece] = []
        self._array: Any = None
        #: How many pieces have had each member or long text, by its id.
        self._sightings = collections.Counter[int]()

    def stage(self, reach: Reach) -> Layout:
        """Reach all that the items refer to, and store their pickles."""
        is_final = False
        while not is_final:  # an entry may have taken over a member of an earlier piece
            starts, pickles = self._divide(reach)
            reach.expand()
            is_final = all(reach.members.keys().isdisjoint(map(id, each.members)) for each in self._pieces)
        offsets, parts = list[list[int]](), list[Any]()
        for each in pickles if self._node.size > 1 else ():
            offsets.append(
                list(itertools.accumulate(map(len, each), initial=offsets[-1][-1] if offsets else 0))
            )
            parts += [np.frombuffer(part, "u1") for part in each]
        data = self._allocate(sum(map(len, parts)))
        if parts:
            np.concatenate(parts, out=data)
        self.layout = Layout(starts, offsets, data, streams.keys(streams.fingerprints(), {}))
        return self.layout

    def _allocate(self, size: int) -> Any:
        if size <= _INLINE_BYTES:
            return np.empty(size, "u1")
        self._array = self._node.array(
            None, size, "u1", consistency="sequential", page_size=_PAGE_BYTES, replicas=0
        )
        self._node.prefetch(self._array, write=True)
        return self._array

    def _divide(self, reach: Reach) -> tuple[list[int], list[Parts]]:
        count, size = min(map(len, self._columns)), 16
        starts, pickles, self._pieces = [0], [], []
        self._sightings.clear()
        while (start := starts[-1]) < count:
            stop = min(start + size, count)
            piece, parts, texts = self._pickled([column[start:stop] for column in self._columns], reach)
            nbytes = sum(map(len, parts))
            size = max(1, min(4 * size, (stop - start) * _PIECE_BYTES // (2 * nbytes)))
            if nbytes > _PIECE_BYTES and stop - start > 1:
                continue
            starts.append(stop)
            pickles.append(parts)
            self._pieces.append(piece)
            self._sightings.update([*map(id, piece.members), *texts])
            for member in piece.members:
                if self._sightings[id(member)] == _MOST_PIECES:
                    reach.reference(member, _LABEL)
        return starts, pickles

    def _pickled(self, columns: list[Any], reach: Reach) -> tuple[_Piece, Parts, set[int]]:
        piece, texts = _Piece(columns, [], {}), set[int]()
        seen = {id(columns), id(piece.members), *map(id, columns)}

        def refer(obj: Any) -> Any:
            key = id(obj)
            if key in seen:
                return None
            if type(obj) in (str, bytes) and self._sightings[key] < _MOST_PIECES:
                return texts.add(key)
            is_data = isinstance(obj, np.ndarray) and not (
                key in reach.members or key in reach.catalog.changeable
            )
            if not is_data and (reference := reach.inner_reference(obj, _LABEL)) is not None:
                piece.foreign[key] = obj
                return reference
            if packing.is_mutable(obj):
                seen.add(key)
                piece.members.append(obj)
            return None

        pickler = pickling.Pickler(refer)
        with packing.sending(_LABEL):
            pickler.dump(columns)
            pickler.dump(piece.members)
        return piece, pickler.parts(), texts

    def _open(self, number: int) -> _Piece:
        return self._pieces[number]

    def collect(self, shares: list[list[tuple[int, Any]]], codec: Codec) -> list[Any]:
        """Return the results in order, given what `run` has returned on each rank."""
        ordered: list[Any] = [None] * self.layout.starts[-1]
        for rank, share in enumerate(shares):
            for number, results in share:
                members = self._pieces[number].members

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
                self._node.destroy(self._array)


class ReceivedItems(Items):
    """On the other ranks."""

    def __init__(self, layout: Layout, codec: Codec) -> None:
        super().__init__()
        self.layout, self._codec = layout, codec

    def _open(self, number: int) -> _Piece:
        foreign = {}

        def resolve(reference: Any) -> Any:
            obj = self._codec.resolve(reference)
            foreign[id(obj)] = obj
            return obj

        bounds = itertools.pairwise(self.layout.offsets[number])
        unpickler = pickling.Unpickler(
            [self.layout.data[start:stop].copy() for start, stop in bounds], resolve
        )
        return _Piece(unpickler.load(), unpickler.load(), foreign)

    def _finish(self, piece: _Piece, results: dict[int, Any]) -> Any:
        members = {id(each): (_MEMBER, at) for at, each in enumerate(piece.members) if has_identity(each)}
        codec = Codec(lambda obj: members.get(id(obj)) or self._codec.refer(obj), self._codec.resolve)
        return codec.pickled_result(results)
