"""Passes the pages of this node back and forth between the coherence engine and the fast path in C.

The two never run at the same time.  Before the manager waits, `hand_over` reserves the pages that the engine
is working on, in one byte for each page.  C may then serve faults and requests for all other pages
(``dsm/_native/manager/fast_path/fast.c``).  When the wait returns, `take_back` lets the engine adopt C's
unfinished work.  In between, C may ask Python to `advise` it: to predict accesses, which needs no protocol
state.

This module does no I/O, so the simulator runs it too.  docs/internals/fast-path.md explains the design.
"""

from __future__ import annotations

import re
import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.base.fast_paths import FastPath
from dsm.base.limits import HOLD_NS, UNAPPLIED_MAX_NS
from dsm.base.types import RegionInfo
from dsm.manager.pages.plans import PlanTable
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.hold import key_of, page_of
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import INLINE_NODES
from dsm.protocol.coherence.page_table.states import TABLES, State
from dsm.protocol.coherence.prefetch import writeahead
from dsm.protocol.coherence.prefetch.strides import ONLY_FRESH, Proposal, close_narrow_gaps
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.sequential.eviction import true_runs
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import FaultWait
from dsm.protocol.coherence.sequential.transactions import DirectoryTransaction, Revocation
from dsm.protocol.coherence.updates.region import UpdateRegion

#: A `struct dsm_fast_record`.
_RECORD = struct.Struct("6Q")
_ZEROS = re.compile(b"\0+")
#: Checking a span of up to this many pages is faster than checking each of its runs.
_SHORT_SPAN = 4096
#: Maximum number of runs of read-ahead that wait for room in C.
_MAX_POSTPONED = 64
_HELD = lib.DSM_NOTE_HELD
_READ_AHEAD_IN_C = int(FastPath.PLANS | FastPath.READ_AHEAD)
_WRITE, _FRESH = int(Flag.WRITE), int(Flag.FRESH)
_NO_MARK = _NO_WORKER = (1 << 64) - 1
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

    __slots__ = ("_busy", "_members", "_pins", "counters", "native", "notes", "region", "taken")

    def __init__(self, region: SequentialRegion | ReleaseRegion, info: RegionInfo) -> None:
        self.region = region
        #: Why each page is reserved, and other notes (fast.h).  Untouched pages need no memory.
        self.notes = memoryview(sparse.zeros(info.pages, np.uint8).data)
        #: The timestamp of the step in which C last dropped each page for another node's write.
        self.taken = sparse.zeros(info.pages, np.uint8)
        self._busy: Ranges = set()
        self._pins: list[tuple[int, int, bool]] = []
        table, home = region.table, info.options.home
        members = [home] if isinstance(home, int) and len(info.members) > 1 else list(info.members)
        arrays = {"notes": self.notes, "taken": self.taken.data, "states": table.state}
        self.counters = table.faults_read, table.faults_write, table.versions
        self._members = np.array(members, np.uint16).data
        nodes = {"owners": table.owner, "members": self._members}
        if isinstance(region, ReleaseRegion):
            arrays["twinned"] = region.writer.home_twins
            nodes["homes"] = region.placement.home
        fields = {
            **{name: ffi.from_buffer("uint8_t[]", array) for name, array in arrays.items()},
            **{name: ffi.from_buffer("uint16_t[]", array) for name, array in nodes.items()},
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
            "has_two_nodes": len(info.members) == 2,
            "paths_off": region.paths_off,
        }
        #: The region's `struct dsm_fast_region`, which points into the arrays of `region`.
        self.native = ffi.new("struct dsm_fast_region *", fields)

    def update(self) -> None:
        """Reserve the pages that are busy or pinned now, and release the others."""
        region, native = self.region, self.native
        native.closed = self.has_range_calls() or (region.is_claiming and len(region.engine.nodes) <= 1)
        native.is_paused = isinstance(region, SequentialRegion) and region.requester.is_paused
        busy = region.busy_ranges()  # ordering rule 50
        if busy != self._busy:
            self._change(lib.DSM_NOTE_BUSY, self._busy - busy, busy)
            self._busy = busy
        if region.pins != self._pins:
            self.reserve_pins()

    def has_range_calls(self) -> bool:
        """Return whether a prefetch, pin or rehoming is in progress (ordering rule 51)."""
        region = self.region
        if isinstance(region, ReleaseRegion) and region.requester.rehomings.active:
            return True
        return bool(region.requester.bulks.active)

    def reserve_pins(self) -> None:
        """Reserve the pinned pages (ordering rule 51)."""
        old, new = ({(page, end - page) for page, end, _ in pins} for pins in (self._pins, self.region.pins))
        self._change(lib.DSM_NOTE_PINNED, old - new, new if old - new else new - old)
        self._pins = self.region.pins.copy()

    def _change(self, reason: int, released: Ranges, reserved: Ranges) -> None:
        for page, count in released:  # first, because ranges may overlap
            lib.dsm_fast_note(self.native, page, count, reason, False)
        for page, count in reserved:
            lib.dsm_fast_note(self.native, page, count, reason, True)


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
        self.plans = PlanTable(self.native, self._note, self._taken, lambda: len(engine.nodes))
        self._records = memoryview(ffi.buffer(self.native.records))
        self.regions: dict[int, Reservations] = {}
        #: How often Python has given advice, plus the number of messages that the engine has adopted.
        self.python_events = 0
        #: Keys of the pages that are reserved for their hold time.
        self._held: set[int] = set()
        self._has_holds = False
        #: The last request number and token that both sides know.
        self._numbers = 0, 0
        #: Read-ahead for C to request, as (region, runs, write, pages in the whole window).
        self._proposals: list[tuple[int, Proposal, bool, int]] = []
        #: Those for which C had no room, and the interval in which that happened.
        self._postponed: deque[tuple[int, Proposal, bool, int]] = deque(maxlen=_MAX_POSTPONED)
        self._postponed_in = 0

    def add_region(self, info: RegionInfo) -> Reservations | None:
        """Let C serve a region of the engine; return None if C cannot handle such a region."""
        region = self.engine.regions[info.region]
        if isinstance(region, UpdateRegion):  # it has its own path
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
            self.plans.forget(number)

    def _note(self, region: int, page: int, count: int, bit: int, on: bool) -> None:
        if region in self.regions:
            lib.dsm_fast_note(self.regions[region].native, page, count, bit, on)

    def _taken(self, region: int, page: int, count: int) -> list[tuple[int, int]]:
        if region not in self.regions:
            return []
        return true_runs(page, self.regions[region].taken[page : page + count] == self.plans.native.timestamp)

    # -- from the engine to C ----------------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """False if `hand_over` would change nothing."""
        engine = self.engine
        is_ahead = self._numbers != (engine.last_request, engine.last_token)
        return bool(is_ahead or engine.changed or self._has_holds or self._proposals or self._postponed)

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
        if self._proposals or self._postponed:
            self._request_proposals(now)

    def reserve_held(self, now: int) -> None:
        """Make C respect the engine's hold times (ordering rule 52).

        C gets copies of them where possible, because a reservation would last until the engine runs again.
        """
        times, native = self.engine.hold, self.native
        fenced = self.engine.fence.regions
        held = times.held(now) if len(self.engine.regions) > len(fenced) else set()
        held = {key for key in held if page_of(key)[0] not in fenced}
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
            self._note(*page_of(key), 1, _HELD, key not in self._held)
        self._held = held - copied

    def exclude_dead(self) -> None:
        """Keep all work that involves a dead node for the engine (ordering rule 53)."""
        self.native.dead = sum(1 << node for node in self.engine.dead if node < INLINE_NODES)

    # -- advice ------------------------------------------------------------------------------------------

    def advise(self, now: int) -> bool:
        """Read the log and revise plans while C keeps its pages; return False if that needs the engine."""
        self.python_events += 1
        records = self._records[: self.native.record_count * _RECORD.size].cast("Q")
        if not all(map(self._reads_ahead_in_c, set(records[1 :: _RECORD.size // 8]))):
            return False
        phase = self.engine.turns.phase
        self.read_log(now)
        if self.engine.turns.phase is not phase:
            return False  # C learns of a pause at the next hand-over
        self.plans.read_report()
        self._request_proposals(now)
        return True

    def _reads_ahead_in_c(self, number: int) -> bool:
        return not self.regions[number].native.paths_off & _READ_AHEAD_IN_C

    def read_log(self, now: int) -> None:
        """Let read-ahead see the faults that C has served, and complete their bookkeeping."""
        native = self.native
        records = list(_RECORD.iter_unpack(self._records[: native.record_count * _RECORD.size]))
        native.record_count = native.unseen_faults = 0
        for kind, number, page, a, b, c in records:
            region = self.regions[number].region
            match kind:
                case lib.DSM_DID_FAULT:
                    calls, was_requested = divmod(c, 2)
                    self._saw_fault(region, page, a, bool(b), calls, was_requested)
                    if not was_requested and calls == native.trails[a].calls:
                        self.engine.turns.observe(region, page, bool(b), a, now)
                case lib.DSM_DID_ANNOUNCE:
                    self.engine.turns.observe(region, page, bool(b), a, now)
                case lib.DSM_DID_TOUCH:
                    has_changed = region.read_ahead.has_changed(a, False, native.trails[a].calls)
                    self._propose(number, region.read_ahead.touched(page, a), False, not has_changed)
                case lib.DSM_DID_MISS:
                    region.read_ahead.declined(page)
                case lib.DSM_DID_OVERFLOW:
                    self.regions[number].counters[a].carry(page, b)
                case lib.DSM_DID_COPY if isinstance(region, ReleaseRegion):
                    region.requester.note_copy(page)

    def _saw_fault(
        self,
        region: SequentialRegion | ReleaseRegion,
        page: int,
        worker: int,
        write: bool,
        calls: int,
        was_requested: int,
    ) -> None:
        number = region.number
        if not self._reads_ahead_in_c(number):
            region.requester.look_ahead(page, worker, write)
            return
        is_current = calls == self.native.trails[worker].calls
        inside = None if write else region.read_ahead.moving_run.fault(page, calls, bool(was_requested))
        if inside is not None:
            self._propose(number, inside if is_current else (), write)
            return
        group = None
        if not was_requested:
            region.read_ahead.forget_ended(page, worker, write, calls)
            if any(self.unused(number, page, 1)):
                region.read_ahead.note_change(page, worker, write, calls)
            group = self.plans.take_group(number, page, write)
        if group:
            self._propose(number, [(group.page, group.pages, -1)], write)
            return
        runs = region.read_ahead.fault(page, worker, write, bool(was_requested))
        # Once the worker has synchronized, other nodes may need the pages that it was going to write.
        if not runs or (write and not is_current):
            return
        needs_all = region.read_ahead.has_changed(worker, write, calls)
        if write:
            # In `a += 1`, the next pages are unused only because their reads are still ahead.
            needs_all = (needs_all and len(runs) == 1) or region.read_ahead.is_reading(page, worker, calls)
            runs = writeahead.restrict(self, region, page, worker, runs)
        self._propose(number, runs, write, not needs_all)

    def _propose(self, region: int, runs: Proposal, write: bool, skips_unused: bool = False) -> None:
        """Queue read-ahead.  With `skips_unused`, leave out the pages that it has fetched in vain before."""
        if not runs:
            return
        window = sum(count for _, count, _ in runs)
        if skips_unused and max(runs)[0] - min(runs)[0] > _SHORT_SPAN:
            runs = [part for run in runs for part in self._without_unused(region, [run])]
        elif skips_unused:
            runs = self._without_unused(region, runs)
        if runs:
            self._proposals.append((region, runs, write, window))
            if not write:
                self.engine.regions[region].read_ahead.moving_run.requested.append(runs)

    def _without_unused(self, region: int, runs: Proposal) -> Proposal:
        """Remove the unused pages from nearby runs, except for narrow gaps."""
        low, end = max(0, min(runs)[0]), sum(max(runs)[:2])
        unused = self.unused(region, low, max(0, end - low))
        if 1 not in unused:
            return runs
        kept = []
        for page, count, mark in runs:
            if count > 1:
                parts = _ZEROS.finditer(unused, page - low, page + count - low)
                edges = close_narrow_gaps([low + edge for part in parts for edge in part.span()])
                kept += [
                    (first, stop - first, mark) for first, stop in zip(edges[::2], edges[1::2], strict=True)
                ]
            elif page >= 0 and count and not unused[page - low]:
                kept.append((page, count, mark))
        return kept

    def unused(self, region: int, page: int, count: int) -> bytes:
        """Return 1 for each page that was fetched in advance and has not been used since, otherwise 0."""
        return bytes(count)

    def written(self, region: int, page: int, count: int) -> bytes:
        """Return 1 for each page that this node has probably written since it last got it, otherwise 0."""
        return bytes(count)

    def rewritable(self, region: int, page: int, last: int) -> int:
        """Count the consecutive pages from `page` towards `last` that this node could write to last."""
        return 0

    def _request_proposals(self, now: int) -> None:
        proposals, self._proposals = self._proposals, []
        if self._postponed_in == self.engine.interval[0]:  # later, other nodes may be writing to the pages
            proposals[:0] = self._postponed
        self._postponed.clear()
        self._postponed_in = self.engine.interval[0]
        for region, runs, write, window in proposals:
            for page, count, mark in runs:
                start, end = max(0, page), page + count
                if start >= end:
                    continue
                flags = _FRESH if mark == ONLY_FRESH else _WRITE * write
                left = lib.dsm_fast_ahead(
                    self.native, region, start, end - start, flags, mark & _NO_MARK, window, now
                )
                if left:  # C has no room, so continue at the next advice or hand-over
                    self._postponed.append((region, [(end - left, left, mark)], write, window))

    # -- from C to the engine ----------------------------------------------------------------------------

    def take_back(self, now: int, adopt_payloads: Callable[[], None] | None = None) -> None:
        """Bring the engine up to date (ordering rule 49).  The caller then performs the engine's effects.

        `adopt_payloads` runs when the engine knows C's requests, but has not changed them yet.
        """
        engine, native = self.engine, self.native
        self.plans.resume_threads()
        self.plans.end_announcements()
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
        if engine.inbox:
            engine.run(lambda: None, now)
        if native.record_count:
            engine.run(partial(self.read_log, now), now)
        self.plans.read_report()

    def continue_numbers(self) -> None:
        """Skip the request numbers and tokens that C has used (ordering rule 54)."""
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
            if 0 <= each.mark - asked.page < asked.count:
                region.marks.add(each.mark)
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
            region = self.engine.regions[asked.region]
            assert isinstance(region, SequentialRegion)
            region.directory.busy.update(
                dict.fromkeys(range(asked.page, asked.page + asked.count), transaction)
            )
            self.engine.changed.add(asked.region)

    def adopt_revocations(self) -> None:
        """Lower the access again, which is harmless and tells the driver which workers to wait for."""
        for each in self.native.revocations[0 : self.native.revocation_count]:
            asked = message_of(each.asked)
            region = self.engine.regions[asked.region]
            if isinstance(region, SequentialRegion):
                region.holder.lower(Revocation(asked))
            else:
                assert isinstance(region, ReleaseRegion)
                region.table.state[asked.page] = State.EXCLUSIVE
                region.home.lower(asked.page, 1)
                self.engine.inbox.append(asked)
            self.engine.changed.add(asked.region)

    def adopt_inbox(self) -> None:
        """Let the engine handle the messages that C has not handled, in order."""
        self.python_events += self.native.inbox_count
        self.engine.inbox.extend(map(message_of, self.native.inbox[0 : self.native.inbox_count]))


def message_of(native: Any) -> Message:
    """Convert a `struct dsm_fast_message`."""
    return Message(*(getattr(native, name) for name in Message.__struct_fields__))
