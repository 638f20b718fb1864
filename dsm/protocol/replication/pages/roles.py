"""How the requester, the directory and the holder behave in a region with replicas.

The requester reports writes to the batcher.  The holder lets no page leave before its contents are safe
(ordering rule 27).  The directory knows one more kind of entry: an owner with an empty copyset has the page
only in a backup store.  A FETCH with the flag FRESH makes it hand that page to the requester.
"""

from __future__ import annotations

from functools import partial

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.messages import Flag, Kind, Level, Message, Runs, SendContents, WriteFrames
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.sequential.bulk import BulkRequest, BulkRequests
from dsm.protocol.coherence.sequential.eviction import CopyEvictor
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import FaultWait, Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder
from dsm.protocol.coherence.sequential.transactions import DirectoryTransaction
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.directories import RecoverableRegion

_WRITE, _FRESH, _CONFIRM = int(Flag.WRITE), int(Flag.FRESH), int(Flag.CONFIRM)
_FETCH, _DATA = int(Kind.FETCH), int(Kind.DATA)
_EXCLUSIVE = int(State.EXCLUSIVE)
_FOR_WRITING = (int(State.WRITING), int(State.UPGRADING))


class BackedUpBase(RecoverableRegion, SequentialRegion):
    """The parts of a region with replicas that its roles use."""

    batcher: Batcher

    @property
    def withholds_requests(self) -> bool:
        """True while the region is paused."""
        return self.is_paused

    def writable(self, pages: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return whether workers may write to each of `pages`, which must be dirty for that."""
        dirty = () if self.batcher.is_frozen else self.batcher.dirty.get(self, ())
        return super().writable(pages) & np.array([page in dirty for page in pages.tolist()], np.bool_)

    def postpones_writes(self) -> bool:
        """Return whether a backup batch is being copied.  If so, `retry_waits` follows."""
        return self.batcher.postpones(self, self.retry_waits)

    def retry_waits(self) -> None:
        """Continue all faults, prefetches, pins and revocations."""
        self.requester.serve_waiters(0, self.table.pages)
        self.engine.resume_later(self)


class BackedUpBulks(BulkRequests):
    """Prefetches and pins that make their pages dirty if they are for writing."""

    region: BackedUpBase

    def _advance(self, bulk: BulkRequest) -> None:
        if not (bulk.write and self.region.postpones_writes()):
            super()._advance(bulk)

    def _complete(self, bulk: BulkRequest) -> None:
        if bulk.write:
            self.region.batcher.allow_writes(self.region, bulk.page, bulk.end)
        super()._complete(bulk)


class BackedUpRequester(Requester):
    """A requester that grants write access only through the batcher."""

    region: BackedUpBase
    exclusive_level = int(Level.READ)

    def __init__(self, region: RegionBase) -> None:
        super().__init__(region)
        self.bulks = BackedUpBulks(region, self.ask)

    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Serve a fault.  The first write to an EXCLUSIVE page after a backup batch needs no message."""
        region = self.region
        if not write or region.table.state[page] != _EXCLUSIVE:
            super().fault(page, write, waiter, worker, instruction)
            return
        engine = region.engine
        region.table.faults_write.one(page)
        region.hold.applied(waiter, engine.now)
        region.hold.fault(region.base + page, waiter, worker, instruction, engine.now)
        self.waiting.setdefault(page, []).append(FaultWait(waiter, True, engine.ages, engine.now))
        for guess in self.region.read_ahead.guess(page, True):
            region.batcher.allow_writes(region, guess.page, guess.page + guess.pages)
        self._serve_page(page)

    def _serve_page(self, page: int) -> None:
        region = self.region
        if region.table.state[page] == _EXCLUSIVE and any(wait.write for wait in self.waiting[page]):
            if region.postpones_writes():
                return
            region.batcher.allow_writes(region, page, page + 1)
        super()._serve_page(page)

    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request the missing pages and, for writing, make the others dirty."""
        super().ask_runs(runs, write)
        for page, count in runs.tolist() if write else ():
            self.region.batcher.allow_writes(self.region, page, page + count)

    def post(self, kind: int, event: str, page: int, count: int, flags: int) -> None:
        """Send requests, unless the region is paused."""
        if not self.region.withholds_requests:
            super().post(kind, event, page, count, flags)

    def install(self, message: Message) -> None:
        """Install pages.  They are clean, unless they were requested for writing."""
        region = self.region
        batcher = region.batcher
        self._advance_clock(message)
        runs = self.live_runs(message) if message.flags & _WRITE else []
        written = [run for run in runs if region.table.state[run[0]] in _FOR_WRITING]
        if not message.flags & _FRESH:
            for page, count in runs:
                batcher.arrived.setdefault(region, set()).update(range(page, page + count))
        super().install(message)
        for page, count in written:
            batcher.allow_writes(region, page, page + count)

    def _advance_clock(self, message: Message) -> None:
        batcher = self.region.batcher
        batcher.clock = max(batcher.clock, message.value)  # ordering rule 29

    def abandon_requests(self) -> None:
        """Forget all requests, so that late answers are ignored.  The threads keep waiting."""
        for request in self.requests.values():
            for page, count in request.open_runs(request.page, request.count):
                self.region.table.transition("abandon", page, count)
        self.requests.clear()


class BackedUpDirectory(Directory):
    """A directory that restores pages from backup stores."""

    region: BackedUpBase

    def serve(self, message: Message, page: int, count: int) -> None:
        """Serve a GET."""
        self.region.mark_lost(page, count)
        super().serve(message, page, count)

    def _is_stored(self, page: int) -> bool:
        table = self.region.table
        return not table.copysets.word[page] and 0 < table.owner[page] < LOST

    def ahead(self, message: Message) -> None:
        """Serve a read-ahead.  Restored pages move to the requester, so they need a transaction."""
        self.region.mark_lost(message.page, message.count)
        for page, count in self.uniform_runs(message.page, message.count):
            busy = self.busy.get(page)
            if isinstance(busy, DirectoryTransaction):
                asked = busy.message
                if (asked.node, asked.request) == (message.node, message.request):
                    continue  # a repeated request; a DECLINE could overtake its pages
            if busy is None and self._is_stored(page):
                self._start(message, page, count)
            else:
                super().ahead(replace(message, page=page, count=count))

    def _start(self, message: Message, page: int, count: int) -> None:
        is_stored = self._is_stored(page)
        if is_stored or message.flags & _WRITE:
            self.region.savers[page : page + count] |= np.uint64(1 << message.node)
        if not is_stored:
            super()._start(message, page, count)
            return
        region = self.region
        transaction = DirectoryTransaction(replace(message, flags=_WRITE), page, count)
        transaction.source = region.table.owner[page] - 1
        self.busy.update(dict.fromkeys(range(page, page + count), transaction))
        fetch = Message(_FETCH, region.number, page, count, message.request, message.node, _WRITE | _FRESH)
        region.send(transaction.source, fetch)

    def _record(self, node: int, page: int, count: int, exclusive: bool) -> None:
        if not self.region.table.owner[page]:
            self.region.savers[page : page + count] |= np.uint64(1 << node)
        super()._record(node, page, count, exclusive)


class BackedUpHolder(Holder):
    """A holder that sends only safe contents."""

    region: BackedUpBase

    def revoke(self, message: Message) -> None:
        """Send or drop pages, or restore them from a backup store."""
        if not message.flags & _FRESH:
            super().revoke(message)
            return
        region = self.region
        contents, timestamp = region.backup_stores.newest(region.number, message.page, message.count)
        data = replace(message, kind=_DATA, flags=_WRITE | _CONFIRM, value=timestamp)
        if message.node == region.node:
            region.effects.append(WriteFrames(region.number, message.page, contents))
            self.requester.install(data)
        else:
            region.effects.append(SendContents(message.node, data, contents))

    def _must_wait(self, message: Message) -> bool:
        # A page must not leave again before the writer that fetched it has had its turn.
        state = self.region.table.state
        pages = range(message.page, message.page + message.count)
        has_writer = any(page in pages and state[page] == _EXCLUSIVE for page in self.requester.waiting)
        return (has_writer and self.region.postpones_writes()) or super()._must_wait(message)

    def lowered(self, token: int) -> None:
        """Answer a revocation once its pages are safe (ordering rule 27)."""
        region, revocation = self.region, self.lowering[token]
        if region.batcher.is_safe(region, revocation.page, revocation.count):
            super().lowered(token)
        else:
            region.batcher.save(partial(self._saved, token))

    def _saved(self, token: int) -> None:
        if not self.region.is_dropped:
            self.region.lowered(token)

    def _answer(self, asked: Message) -> None:
        if not self.region.is_paused:
            self.timestamp = self.region.batcher.clock
            super()._answer(asked)


class BackedUpEvictor(CopyEvictor):
    """An evictor that keeps its copies while the directory is being rebuilt."""

    region: BackedUpBase

    def _has_directory(self, page: int) -> bool:
        return not self.region.is_paused and super()._has_directory(page)
