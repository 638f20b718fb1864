"""One region's part of the steps in C: its tables, its effects, and the work that is in progress.

The modules beside this one make the decisions, and use only this class to carry them out.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import (
    Discard,
    Fill,
    Flag,
    Kind,
    Level,
    Lower,
    Message,
    Raise,
    Send,
    SendPages,
    Wake,
)
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import nodes_of
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.states import EVENTS, READABLE
from dsm.protocol.coherence.steps import elements, message_of, to_native

# Plain integers: arithmetic with members of an IntEnum or IntFlag costs up to a microsecond.
_DATA, _WRITE, _LEVEL_BITS = int(Kind.DATA), int(Flag.WRITE), int(Level.WRITE)
REVOCATIONS = frozenset(map(int, (Kind.FETCH, Kind.INVALIDATE)))


class Transaction(NamedTuple):
    """A copy of a `struct dsm_transaction`."""

    asked: Message
    source: int
    upgrade: bool
    awaiting: list[int]


def _transaction(native: Any) -> Transaction:
    return Transaction(message_of(native.asked), native.source, native.upgrade, nodes_of(native.awaiting))


class SingleWriterRegion(RegionBase):
    """A region whose pages have either one writer or several readers."""

    #: States in which this node's copy can replace a page whose owner died.
    surviving = READABLE

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        super().__init__(engine, info, Placement(info))
        self.steps = engine.steps
        table = self.table
        self._marks = sparse.zeros(info.pages, np.uint8)
        #: The counters in the order of ``DSM_COUNT_READS`` and so on.
        self.counters = table.faults_read, table.faults_write, table.versions
        #: Keeps the memory alive that C points to.
        self._fields = {
            "context": ffi.new_handle(self),
            "number": info.region,
            "pages": info.pages,
            "page_size": self.page_size,
            "states": ffi.from_buffer("uint8_t[]", table.states),
            "marks": ffi.from_buffer("uint8_t[]", self._marks),
            "counters": [ffi.from_buffer("uint8_t[]", each.low_bytes) for each in self.counters],
            "owners": ffi.from_buffer("uint16_t[]", table.owners),
            "copysets": table.copysets.native,
            "placement": self.placement.native,
            "read_ahead": self.read_ahead.native,
            "has_fill": not info.options.starts_as_zeros,
            "paths_off": self.paths_off,
        }
        #: The `struct dsm_sequential_region`.
        self.native = ffi.new("struct dsm_sequential_region *", self._fields)
        add, protocol = self.effects.append, self.steps.native
        #: Kind of C's effect -> ``perform(pages, argument)``.  None of them may call C's steps.
        self.performers: dict[int, Callable[[Message, int], bool | None]] = {
            lib.DSM_DO_SEND: lambda it, node: add((SendPages if it.kind == _DATA else Send)(node, it)),
            lib.DSM_DO_FILL: lambda it, _: add(Fill(it.region, it.page, it.count)),
            lib.DSM_DO_RAISE: lambda it, bits: add(Raise(it.region, it.page, it.count, bits & _LEVEL_BITS)),
            lib.DSM_DO_LOWER: lambda it, to: add(
                Lower(it.region, it.page, it.count, to, protocol.last_token)
            ),
            lib.DSM_DO_WAKE: lambda _, waiter: add(Wake(waiter, 0)),
            lib.DSM_DO_DISCARD: lambda it, _: add(Discard(it.region, it.page, it.count)),
            lib.DSM_DO_ADMIT: self._admit,
        }

    def _admit(self, pages: Message, _: int) -> bool:
        return self.engine.has_room(self.number, pages.page, pages.count, bool(pages.flags & _WRITE))

    def close(self) -> None:
        """Forget the region, which is being destroyed."""
        lib.dsm_sequential_drop(self.steps.native, self.native)

    @property
    def dropped_copies(self) -> int:
        """The copies that this node has lost because other nodes wrote to their pages."""
        return int(self.native.invalidations)

    def transition(self, event: str, page: int, count: int) -> None:
        """Apply an event of `TRANSITIONS` to all pages of a range."""
        lib.dsm_transition(self.steps.native, self.native, EVENTS.index(event), page, count)

    def present_end(self, page: int, end: int, write: bool) -> int:
        """Return the first page in [page, end) that does not permit the access, or `end` if all do."""
        return int(lib.dsm_present_end(self.steps.native, self.native, page, end, write))

    def claim_around(self, page: int, count: int) -> None:
        """Claim the untouched blocks that contain some pages, if the region `is_claiming`."""

    def allow_writes(self, page: int, end: int) -> None:
        """Let workers write to the EXCLUSIVE pages in [page, end).  Without replicas, they already may."""

    def postpones_writes(self) -> bool:
        """Return whether writers must wait.  If so, the region retries its waits later."""
        return False

    # -- this node as a requester ------------------------------------------------------------------------

    def ask(self, page: int, end: int, write: bool, purpose: int = lib.FOR_CALL) -> None:
        """Request the missing pages in [page, end)."""
        lib.dsm_ask_pages(self.steps.native, self.native, page, end, _WRITE * write, purpose)

    def requests(self) -> list[Message]:
        """Return the open runs of all requests."""
        found = elements(self.steps.native.requests)
        return [message_of(it.asked) for it in found if it.asked.region == self.number]

    def open_runs(self, answer: Message) -> list[tuple[int, int]]:
        """Return the runs (page, count) of an answer that are neither answered nor void."""
        runs, run = [], to_native(answer)
        while lib.dsm_open_run(self.steps.native, run):
            runs.append((run.page, run.count))
            run.page += run.count
            run.count = answer.page + answer.count - run.page
        return runs

    def accepts(self, data: Message) -> bool:
        """Return whether a payload may go straight into its frames."""
        return bool(lib.dsm_accepts_payload(self.steps.native, self.native, to_native(data)))

    def abandon(self, pages: Message) -> None:
        """Ignore late answers for these pages of a request.  The threads keep waiting."""
        lib.dsm_abandon_request(self.steps.native, self.native, to_native(pages))

    # -- this node as a holder ---------------------------------------------------------------------------

    def revocations(self) -> list[tuple[int | None, Message]]:
        """Return the unanswered FETCH and INVALIDATE messages, each with its token if it has started."""
        found: list[tuple[int | None, Message]] = [
            (it.token, message_of(it.asked)) for it in elements(self.steps.native.revocations)
        ]
        found += [(None, it) for it in self.steps.inbox() if it.kind in REVOCATIONS]
        return [it for it in found if it[1].region == self.number]

    def withdraw(self, pages: Message) -> bool:
        """Drop the revocation of these pages for a dead requester; return False if it has started."""
        return bool(lib.dsm_withdraw_revocations(self.steps.native, to_native(pages)))

    def held_pages(self) -> set[int]:
        """Return the pages whose hold time has not ended."""
        holds, now = elements(self.steps.native.holds), self.engine.now
        return {it.page for it in holds if it.region == self.number and it.until > now}

    # -- this node as a directory ------------------------------------------------------------------------

    def transactions(self) -> list[Transaction]:
        """Return the transactions in ascending order."""
        found = (it for it in elements(self.steps.native.transactions) if it.asked.region == self.number)
        return sorted(map(_transaction, found), key=lambda it: it.asked.page)

    def transaction_at(self, page: int) -> Transaction | None:
        """Return the transaction that a page is part of."""
        found = lib.dsm_transaction_at(self.steps.native, self.number, page)
        return _transaction(found) if found else None

    def end_transaction(self, page: int) -> None:
        """End the transaction of a page, and leave its entries as they are."""
        native = self.steps.native
        lib.dsm_end_transaction(native, self.native, lib.dsm_transaction_at(native, self.number, page))

    def is_busy(self, page: int) -> bool:
        """Return whether requests for a page must wait."""
        return bool(self._marks[page] & lib.DSM_IS_BUSY)

    def set_busy(self, page: int, count: int, is_busy: bool) -> None:
        """Make the requests for idle pages wait, or serve them again."""
        lib.dsm_set_bits(self.native.marks + page, count, lib.DSM_IS_BUSY, is_busy)

    def uniform_runs(self, page: int, count: int) -> Iterator[tuple[int, int]]:
        """Split a range wherever the owner, the copyset or `is_busy` changes."""
        end = page + count
        while page < end:
            stop = lib.dsm_uniform_end(self.native, page, end)
            yield page, stop - page
            page = stop
