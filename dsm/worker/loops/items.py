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
from dsm.worker.loops import catalog, changes, pickling, streams
from dsm.worker.loops.codec import Codec, has_identity
from dsm.worker.loops.messages import Event, Note
from dsm.worker.loops.snapshots import Snapshot

_LABEL = "the items"
#: A piece with several items has at most this size.
_PIECE_BYTES = 64 * 1024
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
        starts, keys, done, drawn = self.layout.starts, self.layout.keys, [], set[str]()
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
        snapshot = None if may_change or not piece.members else Snapshot(piece.columns, piece.foreign)
        yield piece.columns, results
        if snapshot and snapshot.has_changed():
            raise UsageError(changes.lost_item())
        done.append((number, self._finish(piece, results)))


class OwnItems(Items):
    """On rank 0, which uses the original items."""

    def __init__(self, node: Any, columns: list[Sequence[Any]]) -> None:
        super().__init__()
        self._node, self._columns = node, columns
        self._pieces: list[_Piece] = []
        self._array: Any = None

    def stage(self, known: catalog.Catalog, keys: dict[str, bytes]) -> None:
        """Reach all that the items refer to, and set the layout."""
        pickles: list[Parts] = []
        while not pickles or any(
            not known.members.keys().isdisjoint(map(id, it.members)) for it in self._pieces
        ):
            starts, pickles = self._divide(known)  # again if a member has become part of an entry
            known.expand()
            if not pickles:
                break
        parts = [part for each in pickles for part in each] if self._node.size > 1 else []
        ends = iter(itertools.accumulate(map(len, parts)))
        offsets, size = [], 0
        for each in pickles if parts else ():
            offsets.append([size, *itertools.islice(ends, len(each))])
            size = offsets[-1][-1]
        if size > _INLINE_BYTES:
            data = self._array = self._node.array(None, size, "u1", consistency="sequential", replicas=0)
            self._node.prefetch(data, write=True)
        else:
            data = np.empty(size, "u1")
        if parts:
            np.concatenate([np.frombuffer(part, "u1") for part in parts], out=data)
        self.layout = Layout(starts, offsets, data, keys)

    def _divide(self, known: catalog.Catalog) -> tuple[list[int], list[Parts]]:
        count, size = min(map(len, self._columns)), 16
        starts, pickles, self._pieces = [0], [], []
        sightings = collections.Counter[int]()
        while (start := starts[-1]) < count:
            stop = min(start + size, count)
            piece, parts = _pickled([column[start:stop] for column in self._columns], known)
            nbytes = sum(map(len, parts))
            size = max(1, min(4 * size, (stop - start) * _PIECE_BYTES // (2 * nbytes)))
            if nbytes > _PIECE_BYTES and stop - start > 1:
                continue
            starts.append(stop)
            pickles.append(parts)
            self._pieces.append(piece)
            sightings.update(map(id, piece.members))
            for member in piece.members:
                if sightings[id(member)] == _MOST_PIECES and catalog.is_mutable(member):
                    known.reference(member, _LABEL)
        return starts, pickles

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


def _pickled(columns: list[Any], known: catalog.Catalog) -> tuple[_Piece, Parts]:
    piece, seen = _Piece(columns, [], {}), {id(columns), *map(id, columns)}
    seen.add(id(piece.members))

    def refer(obj: Any) -> Any:
        if id(obj) in seen:
            return None
        is_array = (
            isinstance(obj, np.ndarray) and id(obj) not in known.members and id(obj) not in known.changeable
        )
        is_data = is_array or (type(obj) in (str, bytes) and texts.setdefault(id(obj), piece) is piece)
        if not is_data and (reference := known.known(obj, _LABEL)) is not None:
            piece.foreign[id(obj)] = obj
            return reference
        if catalog.is_mutable(obj):
            seen.add(id(obj))
            piece.members.append(obj)
        return None

    texts = known.texts
    pickler = pickling.Pickler(refer)
    with catalog.sending(_LABEL):
        pickler.dump(columns)
        pickler.dump(piece.members)
    return piece, pickler.parts()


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
