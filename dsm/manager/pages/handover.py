"""Passes the pages of this node back and forth between the coherence engine and the fast path in C.

The two never run at the same time.  Before the manager waits, `hand_over` reserves the pages that the engine
is working on, in one byte for each page.  C may then serve faults and requests for all other pages
(``dsm/_native/manager/fast_path/fast.c``).  When the wait returns, `take_back` lets the engine adopt C's
unfinished work.  In between, C may ask Python to `advise` it, which only involves the `Predictor`.

This module does no I/O, so the simulator runs it too.  docs/internals/fast-path.md explains the design.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.base.fast_paths import FastPath
from dsm.base.limits import HOLD_NS, UNAPPLIED_MAX_NS
from dsm.base.types import RegionInfo
from dsm.manager.pages.predictor import Predictor
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.hold import key_of, page_of
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import INLINE_NODES
from dsm.protocol.coherence.page_table.states import TABLES
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import FaultWait
from dsm.protocol.coherence.sequential.transactions import DirectoryTransaction

_NO_WORKER = (1 << 64) - 1
#: C gets copies of at most this many of the engine's holds.
_MAX_COPIES = 16
#: The events of the page table in the order of fast.h.
_EVENTS = (
    "ask-read", "ask-write", "ask-ahead", "install-shared", "install-exclusive", "declined", "downgrade",
    "downgraded", "invalidate", "invalidated",
)  # fmt: skip

#: Ranges of pages as (page, count).
Ranges = set[tuple[int, int]]


class Reservations:
    """The pages of one region that C must leave to the engine."""

    __slots__ = ("_busy", "_members", "_pins", "_reserved", "counters", "native", "region")

    def __init__(self, region: SequentialRegion, info: RegionInfo) -> None:
        self.region = region
        #: Why each page is reserved (fast.h).  Untouched pages need no memory.
        self._reserved = sparse.zeros(info.pages, np.uint8)
        self._busy: Ranges = set()
        self._pins: list[tuple[int, int, bool]] = []
        table, home = region.table, info.options.home
        members = [home] if isinstance(home, int) and len(info.members) > 1 else list(info.members)
        self.counters = table.faults_read, table.faults_write, table.versions
        self._members = ffi.new("uint16_t[]", members)
        fields = {
            "reserved": ffi.from_buffer("uint8_t[]", self._reserved),
            "states": ffi.from_buffer("uint8_t[]", table.state),
            "owners": ffi.from_buffer("uint16_t[]", table.owner),
            "copysets": ffi.from_buffer("uint64_t[]", table.copysets.word),
            "counters": [ffi.from_buffer("uint8_t[]", each.low_bytes) for each in self.counters],
            "number": info.region,
            "pages": info.pages,
            "page_size": info.options.page_size,
            "has_fill": not info.options.starts_as_zeros,
            "first_touch": home == "first-touch" and len(members) > 1,
            "run_pages": region.placement.run_pages,
            "chunk_pages": region.placement.chunk_pages,
            "member_count": len(members),
            "members": self._members,
            "read_ahead": region.read_ahead.native,
            "paths_off": region.paths_off,
        }
        #: The region's `struct dsm_fast_region`, which points into the arrays of `region`.
        self.native = ffi.new("struct dsm_fast_region *", fields)

    def update(self) -> None:
        """Reserve the pages that are busy or pinned now, and release the others."""
        region, native = self.region, self.native
        native.closed = self.has_range_calls() or (region.is_claiming and len(region.engine.nodes) <= 1)
        native.is_paused = region.requester.is_paused
        busy = region.busy_ranges()  # ordering rule 41
        if busy != self._busy:
            self._change(lib.DSM_RESERVED_BUSY, self._busy - busy, busy)
            self._busy = busy
        if region.pins != self._pins:
            self.reserve_pins()

    def has_range_calls(self) -> bool:
        """Return whether a prefetch or pin is in progress (ordering rule 42)."""
        return bool(self.region.requester.bulks.active)

    def reserve_pins(self) -> None:
        """Reserve the pinned pages (ordering rule 42)."""
        old, new = ({(page, end - page) for page, end, _ in pins} for pins in (self._pins, self.region.pins))
        self._change(lib.DSM_RESERVED_PINNED, old - new, new if old - new else new - old)
        self._pins = self.region.pins.copy()

    def set_reserved(self, page: int, count: int, reason: int, is_reserved: bool) -> None:
        """Add or remove one reason for which pages are reserved."""
        lib.dsm_set_bits(self.native.reserved + page, count, reason, is_reserved)

    def _change(self, reason: int, released: Ranges, reserved: Ranges) -> None:
        for page, count in released:  # first, because ranges may overlap
            self.set_reserved(page, count, reason, False)
        for page, count in reserved:
            self.set_reserved(page, count, reason, True)


class Handover:
    """Lets an engine and the fast path alternate.

    Parameters
    ----------
    engine
        The node's engine.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        #: The `struct dsm_fast`.
        self.native = ffi.new(
            "struct dsm_fast *",
            {
                "node": engine.node,
                "transitions": [list(TABLES[event][:16]) for event in _EVENTS],
                "hold_ns": HOLD_NS,
                "unmapped_ns": UNAPPLIED_MAX_NS,
            },
        )
        self.predictor = Predictor(engine, self.native)
        self.regions: dict[int, Reservations] = {}
        #: How often Python has given advice, plus the number of messages that the engine has adopted.
        self.python_events = 0
        #: Keys of the pages that are reserved for their hold time.
        self._held: set[int] = set()
        self._has_holds = False
        #: The last request number and token that both sides know.
        self._numbers = 0, 0

    def add_region(self, info: RegionInfo) -> Reservations | None:
        """Let C serve a region of the engine; return None if C cannot handle such a region."""
        region = self.engine.regions[info.region]
        if not isinstance(region, SequentialRegion):
            return None
        if self.engine.node >= INLINE_NODES:
            region.set_obstacle("node number", True)
        if FastPath.FAULTS in region.paths_off:
            return None
        added = self.regions[info.region] = Reservations(region, info)
        lib.dsm_fast_add(self.native, added.native)
        self.engine.changed.add(info.region)
        return added

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region."""
        if number in self.regions:
            lib.dsm_fast_remove(self.native, self.regions.pop(number).native)
            self.predictor.forget(number)

    # -- from the engine to C ----------------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """False if `hand_over` would change nothing."""
        engine = self.engine
        is_ahead = self._numbers != (engine.last_request, engine.last_token)
        return bool(is_ahead or engine.changed or self._has_holds)

    def hand_over(self, now: int) -> None:
        """Tell C what has changed in the engine, whose effects must all have been performed."""
        engine, native = self.engine, self.native
        native.last_request, native.last_token = self._numbers = engine.last_request, engine.last_token
        if engine.changed:
            for number in engine.changed:
                if number in self.regions:
                    self.regions[number].update()
            if engine.dead:
                self.exclude_dead()
        if engine.changed or self._has_holds:
            self.reserve_held(now)
        engine.changed.clear()

    def reserve_held(self, now: int) -> None:
        """Make C respect the engine's hold times (ordering rule 43).

        C gets copies of them where possible, because a reservation would last until the engine runs again.
        """
        times, native = self.engine.hold, self.native
        held = {key for key in times.held(now) if page_of(key)[0] in self.regions} if self.regions else set()
        if not (held or self._has_holds or self._held or native.hold_count):
            return
        copied = held - times.kept() if len(held) + len(times.unapplied) <= _MAX_COPIES else set()
        waiters = [(waiter, key) for waiter, key in times.unapplied.items() if key in copied]
        timed = [(None, key) for key in copied.difference(times.unapplied.values())]
        holds = [
            (*page_of(key), waiter or 0, _NO_WORKER, until, waiter is None, True)
            for waiter, key in (*waiters, *timed)
            if (until := times.until(key, 1, now))
        ]
        native.hold_count = len(holds)
        native.holds[0 : len(holds)] = holds
        self._has_holds = bool(holds or held - copied)
        for key in (held - copied) ^ self._held:
            number, page = page_of(key)
            if number in self.regions:
                self.regions[number].set_reserved(page, 1, lib.DSM_RESERVED_HELD, key not in self._held)
        self._held = held - copied

    def exclude_dead(self) -> None:
        """Keep all work that involves a dead node for the engine (ordering rule 44)."""
        self.native.dead = sum(1 << node for node in self.engine.dead if node < INLINE_NODES)

    # -- advice ------------------------------------------------------------------------------------------

    def advise(self, now: int) -> bool:
        """Read what C has collected while it keeps its pages; return False if the engine must take them."""
        self.python_events += 1
        phase = self.engine.turns.phase
        self._read_logs(now)
        return self.engine.turns.phase is phase  # C learns of a pause at the next hand-over

    def _read_logs(self, now: int) -> None:
        native = self.native
        for it in native.overflows[0 : native.overflow_count]:
            self.regions[it.region].counters[it.counter].carry(it.page, it.count)
        native.overflow_count = 0
        self.predictor.advise(now)

    # -- from C to the engine ----------------------------------------------------------------------------

    def take_back(self, now: int, adopt_payloads: Callable[[], None] | None = None) -> None:
        """Bring the engine up to date (ordering rule 40).  The caller then performs the engine's effects.

        `adopt_payloads` runs when the engine knows C's requests, but has not changed them yet.
        """
        engine, native = self.engine, self.native
        self.predictor.stop()
        self.continue_numbers()
        if native.hold_count:
            self.adopt_holds(now)
        if native.request_count or native.wait_count:
            self.adopt_requests(now)
        if adopt_payloads:
            adopt_payloads()
        if native.transaction_count:
            self.adopt_transactions()
        if native.revocation_count:
            self.adopt_revocations()
        if native.inbox_count:
            self.adopt_inbox()
        lib.dsm_fast_reset(native)
        engine.run(partial(self._read_logs, now), now)

    def continue_numbers(self) -> None:
        """Skip the request numbers and tokens that C has used (ordering rule 45)."""
        engine, native = self.engine, self.native
        engine.last_request, engine.last_token = self._numbers = native.last_request, native.last_token

    def adopt_holds(self, now: int) -> None:
        """Let the engine continue the hold times."""
        times = self.engine.hold
        for hold in self.native.holds[0 : self.native.hold_count]:
            if hold.is_copy:
                continue
            times.applied(hold.waiter, now)  # the thread has mapped any page for which the engine woke it
            times.granted(hold.waiter, key_of(hold.region, hold.page), now)
            if hold.is_mapped:
                times.applied(hold.waiter, hold.until - HOLD_NS)
            self.engine.changed.add(hold.region)

    def adopt_requests(self, now: int) -> None:
        """Let the engine wait for the answers to C's requests, and wake the threads."""
        engine, native = self.engine, self.native
        for each in native.requests[0 : native.request_count]:
            asked = each.asked
            region = self.regions[asked.region].region
            region.requester.adopt(asked.request, asked.page, asked.count, asked.kind == Kind.AHEAD, now)
        for wait in native.waits[0 : native.wait_count]:
            engine.hold.applied(wait.waiter, now)  # as in `Requester.fault`
            engine.awaited.add(wait.region)
            waits = self.regions[wait.region].region.requester.waiting.setdefault(wait.page, [])
            waits.append(FaultWait(wait.waiter, bool(wait.write), engine.ages, wait.since))

    def adopt_transactions(self) -> None:
        """Let the engine's directories continue C's transactions."""
        for each in self.native.transactions[0 : self.native.transaction_count]:
            asked = message_of(each.asked)
            transaction = DirectoryTransaction(asked, asked.page, asked.count)
            transaction.awaiting, transaction.source = each.awaiting, each.source
            transaction.upgrade = each.upgrade
            self.regions[asked.region].region.directory.busy.update(
                dict.fromkeys(range(asked.page, asked.page + asked.count), transaction)
            )
            self.engine.changed.add(asked.region)

    def adopt_revocations(self) -> None:
        """Lower the access again, which is harmless and tells the driver which workers to wait for."""
        for each in self.native.revocations[0 : self.native.revocation_count]:
            asked = message_of(each.asked)
            self.regions[asked.region].region.holder.lower(asked)
            self.engine.changed.add(asked.region)

    def adopt_inbox(self) -> None:
        """Let the engine handle the messages that C has not handled, in order."""
        self.python_events += self.native.inbox_count
        self.engine.inbox.extend(map(message_of, self.native.inbox[0 : self.native.inbox_count]))


def message_of(native: Any) -> Message:
    """Convert a `struct dsm_fast_message`."""
    return Message(*(getattr(native, name) for name in Message.__struct_fields__))
