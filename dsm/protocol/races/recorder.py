"""The writer's side of the race check: sends each change, with the node's vector time, to its checker.

A release ends only after the checkers have acknowledged all changes.  So if one write happens before another,
their checker gets them in that order (ordering rule 65).

The driver must `record` every change before it becomes invisible or the node's time advances: in each diff,
before an acquire, when another node's diff overwrites it, and after a remote store (ordering rule 75).
Recording a change twice does no harm.
"""

import itertools
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.vector_time import join
from dsm.protocol.wire.races import ChangeBatch, Places

BLOCK_BYTES = 4096
#: ``struct dsm_change``.
CHANGE = np.dtype([("block", "<u4"), ("places", "<u4"), ("mask", "<u8", 64)])
_CHANGE_BYTES = CHANGE.itemsize

#: A message has at most this many changes, and a checker at most this many unacknowledged messages.
BATCH_BLOCKS, _WINDOW = 1024, 8
#: A checker's part of a region has at least this many blocks.
_MIN_PART_BLOCKS = 16


def blocks_and_places(changes: bytes | memoryview) -> tuple[memoryview, memoryview]:
    """Return views of these fields of an array of `CHANGE`.  For a few changes, numpy is much slower."""
    words = memoryview(changes).cast("I")
    return words[:: _CHANGE_BYTES // 4], words[1 :: _CHANGE_BYTES // 4]


@dataclass(eq=False, repr=False)
class ChangeRecorder:
    """Sends the changes of one node."""

    #: The node's engine.
    _engine: Engine
    #: ``send(node, batch)`` sends to another node, or passes the batch to this node's checker.
    _send: Callable[[int, ChangeBatch], None]
    #: The places in the recorded changes are indices into this list, which the caller extends.
    _places: list[Places]

    def __post_init__(self) -> None:
        self._fence = self._engine.fence
        self._unacknowledged: Counter[int] = Counter()
        #: Checker -> the batches that wait for room in its window.
        self._unsent: dict[int, deque[ChangeBatch]] = {}

    def record(self, info: RegionInfo, changes: memoryview) -> None:
        """Have the bytes of an array of `CHANGE` checked as part of the open interval.  Its blocks ascend."""
        self._fence.note_changes()
        if added := [pages for region, pages in self._fence.additions.values() if region == info.region]:
            array = np.frombuffer(changes, CHANGE)
            pages = array["block"] // (info.options.page_size // BLOCK_BYTES)
            is_added = np.isin(pages, np.concatenate(added))
            self._distribute(info, memoryview(array[is_added].tobytes()), True)
            changes = memoryview(array[~is_added].tobytes())
        self._distribute(info, changes, False)

    def _distribute(self, info: RegionInfo, changes: memoryview, is_addition: bool) -> None:
        """Each member checks one contiguous part of a region, which is often the part that it writes."""
        fence = self._fence
        time = join(fence.time, fence.adders_time) if is_addition else fence.time
        part_blocks = max(_MIN_PART_BLOCKS, -(-info.size // BLOCK_BYTES // len(info.members)))
        (blocks, numbers), first = blocks_and_places(changes), 0
        while first < len(blocks):
            part = blocks[first] // part_blocks
            end = min(bisect_left(blocks, (part + 1) * part_blocks), first + BATCH_BLOCKS)
            places = {number: self._places[number] for number in set(numbers[first:end])}
            data = bytes(changes[first * _CHANGE_BYTES : end * _CHANGE_BYTES])
            self._post(self._checker(info, part), ChangeBatch(info.region, time, is_addition, places, data))
            first = end

    def _checker(self, info: RegionInfo, part: int) -> int:
        engine = self._engine
        candidates = itertools.chain(info.members[part:], engine.nodes, [engine.node])
        return next(node for node in candidates if node not in engine.dead)

    def _post(self, checker: int, batch: ChangeBatch) -> None:
        if checker != self._engine.node:
            self._unacknowledged[checker] += 1
            self._fence.await_checkers(True)
        if self._unacknowledged[checker] > _WINDOW:
            self._unsent.setdefault(checker, deque()).append(batch)
        else:
            self._send(checker, batch)

    def acknowledged(self, checker: int) -> None:
        """Continue after a checker has received a batch; raise `WireError` if it has none."""
        if not self._unacknowledged[checker]:
            raise WireError(f"node {checker} acknowledged changes that were not sent to it")
        self._unacknowledged[checker] -= 1
        if unsent := self._unsent.get(checker):
            self._send(checker, unsent.popleft())
        self._fence.await_checkers(any(self._unacknowledged.values()))

    def node_lost(self, node: int) -> None:
        """Stop waiting for a dead checker."""
        del self._unacknowledged[node]
        self._unsent.pop(node, None)
        self._fence.await_checkers(any(self._unacknowledged.values()))
