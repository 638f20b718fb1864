"""Passes the pages of this node back and forth between the coherence engine and the short path in C.

The two never run at the same time.  Before the manager waits, `hand_over` reserves the pages that the engine
is working on, in one byte for each page.  C may then serve faults and requests for all other pages
(``dsm/_native/short.c``).  When the wait returns, `take_back` tells the engine what C has done.

This module does no I/O, so the simulator runs it too.  docs/internals/short-path.md explains the design.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.coherence.copysets import INLINE_NODES
from dsm.coherence.engine import AnyRegion, Engine
from dsm.coherence.hold import page_of
from dsm.coherence.messages import Discard, Message, Send
from dsm.coherence.release.region import ReleaseRegion
from dsm.types import RegionInfo

#: A `struct dsm_short_record`.
_RECORD = struct.Struct("9Q")
_ASK, _FAULT, _INSTALL = lib.DSM_DID_ASK, lib.DSM_DID_FAULT, lib.DSM_DID_INSTALL
_HELD = lib.DSM_RESERVED_HELD

#: Ranges of pages as (page, count).
Ranges = set[tuple[int, int]]


class Reservations:
    """The pages of one region that C must leave to the engine."""

    __slots__ = ("_busy", "_members", "_pins", "native", "region", "reserved")

    def __init__(self, region: AnyRegion, info: RegionInfo) -> None:
        self.region = region
        #: Why each page is reserved.  0 means that it is not, so untouched pages need no memory.
        self.reserved = memoryview(np.zeros(info.pages, np.uint8).data)
        self._busy: Ranges = set()
        self._pins: list[tuple[int, int, bool]] = []
        table, home = region.table, info.options.home
        members = [home] if isinstance(home, int) and len(info.members) > 1 else list(info.members)
        arrays = {
            "reserved": self.reserved,
            "states": table.state,
            "faults_read": table.faults_read.low_bytes,
            "faults_write": table.faults_write.low_bytes,
        }
        self._members = np.array(members, np.uint16).data
        nodes = {"owners": table.owner, "members": self._members}
        if isinstance(region, ReleaseRegion):
            arrays |= {"twinned": region.writer.home_twins, "grouped": region.requester.grouped}
            nodes["homes"] = region.placement.home
        fields = {
            **{name: ffi.from_buffer("uint8_t[]", array) for name, array in arrays.items()},
            **{name: ffi.from_buffer("uint16_t[]", array) for name, array in nodes.items()},
            "copysets": ffi.from_buffer("uint64_t[]", table.copysets.word),
            "number": info.region,
            "pages": info.pages,
            "page_size": info.options.page_size,
            "has_fill": not info.options.starts_as_zeros,
            "first_touch": home == "first-touch" and len(members) > 1,
            "run_pages": region.placement.run_pages,
            "member_count": len(members),
        }
        #: The region's `struct dsm_short_region`, which points into the arrays of `region`.
        self.native = ffi.new("struct dsm_short_region *", fields)

    def update(self) -> None:
        """Reserve the pages that are busy or pinned now, and release the others."""
        region, native = self.region, self.native
        native.closed = self.has_range_calls()
        native.has_interned = region.table.copysets.has_interned
        native.counts_wrapped = region.table.faults_read.has_wrapped or region.table.faults_write.has_wrapped
        busy = region.busy_ranges()  # ordering rule 50
        if busy != self._busy:
            self._change(lib.DSM_RESERVED_BUSY, self._busy - busy, busy)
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
        self._change(lib.DSM_RESERVED_PINNED, old - new, new if old - new else new - old)
        self._pins = self.region.pins.copy()

    def _change(self, reason: int, released: Ranges, reserved: Ranges) -> None:
        for page, count in released:  # first, because ranges may overlap
            lib.dsm_short_reserve(self.native, page, count, reason, False)
        for page, count in reserved:
            lib.dsm_short_reserve(self.native, page, count, reason, True)


class Handover:
    """Lets an engine and the short path take turns.

    Parameters
    ----------
    engine
        The node's engine.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        #: The `struct dsm_short`.
        self.native = ffi.new("struct dsm_short *", {"node": engine.node})
        self._records = memoryview(ffi.buffer(self.native.records))
        self.regions: dict[int, Reservations] = {}
        #: Keys of the pages that are reserved for their hold time.
        self._held: set[int] = set()

    def add_region(self, info: RegionInfo) -> Reservations | None:
        """Let C serve a region of the engine; return None if C cannot handle such a region."""
        if info.options.replicas or info.options.consistency == "bounded" or self.engine.node >= INLINE_NODES:
            return None
        added = self.regions[info.region] = Reservations(self.engine.regions[info.region], info)
        lib.dsm_short_add(self.native, added.native)
        self.engine.changed.add(info.region)
        return added

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region."""
        if number in self.regions:
            lib.dsm_short_remove(self.native, self.regions.pop(number).native)

    # -- from the engine to C ----------------------------------------------------------------------------

    def hand_over(self) -> None:
        """Tell C what has changed in the engine, whose effects must all have been performed."""
        engine, native = self.engine, self.native
        native.last_request = engine.last_request
        native.last_token = engine.last_token
        native.delays_revocations = bool(engine.held_back)
        if engine.changed:
            for number in engine.changed:
                if number in self.regions:
                    self.regions[number].update()
            engine.changed.clear()
            self.reserve_held()
            if engine.dead:
                self.exclude_dead()

    def reserve_held(self) -> None:
        """Reserve the pages that have a hold time, or are about to get one (ordering rule 52)."""
        held = self.engine.hold.held(self.engine.now)
        for key in held ^ self._held:
            number, page = page_of(key)
            if number in self.regions and number not in self.engine.fence.regions:
                self.regions[number].reserved[page] ^= _HELD
        self._held = held

    def exclude_dead(self) -> None:
        """Keep all work that involves a dead node for the engine (ordering rule 53)."""
        self.native.dead = sum(1 << node for node in self.engine.dead if node < INLINE_NODES)

    # -- from C to the engine ----------------------------------------------------------------------------

    def take_back(self, now: int) -> None:
        """Bring the engine up to date (ordering rule 49).  The caller then performs the engine's effects."""
        engine, native = self.engine, self.native
        earlier = len(engine.effects)
        self.adopt_requests()
        faults = self.replay(_RECORD.iter_unpack(self._records[: native.record_count * _RECORD.size]))
        # C has sent the messages of the adopted operations.  Repeating a `Lower` is harmless, and tells the
        # driver which workers to wait for.
        engine.effects[earlier:] = [each for each in engine.effects[earlier:] if type(each) is not Send]
        self.continue_numbers()
        lib.dsm_short_reset(native)
        engine.look_ahead(faults, now)

    def adopt_requests(self) -> None:
        """Let the engine start the requests of other nodes that C has not finished.

        This comes before the log, because a later fault may hold a page that C is already revoking.
        """
        engine = self.engine
        for operation in self.native.operations[0 : self.native.operation_count]:
            if operation.awaits != lib.DSM_AWAITS_PAGE:
                engine.last_token = operation.token - 1
                engine.message(message_of(operation.asked), engine.now)

    def replay(self, records: Iterable[tuple[int, ...]]) -> list[tuple[int, int, int, bool]]:
        """Apply the log in order; return its faults as (region, page, worker, write)."""
        engine = self.engine
        faults = []
        for kind, number, page, write, waiter, worker, ip, time, request in records:
            region = engine.regions[number]
            if kind == _INSTALL:
                region.requester.note_installed(page, waiter, time)
            elif kind == _FAULT:
                region.requester.note_fault(page, bool(write), waiter, worker, ip, time)
                faults.append((number, page, worker, bool(write)))
            elif kind == _ASK:
                engine.last_request = request - 1
                engine.adopt_fault(number, page, bool(write), waiter, worker, ip, time)
                faults.append((number, page, worker, bool(write)))
            else:
                region.invalidations += kind == lib.DSM_DID_INVALIDATE
                engine.effects.append(Discard(number, page, 1))
        return faults

    def continue_numbers(self) -> None:
        """Skip the request numbers and tokens that C has used (ordering rule 54)."""
        self.engine.last_request = self.native.last_request
        self.engine.last_token = self.native.last_token


def message_of(native: Any) -> Message:
    """Convert a `struct dsm_short_message`."""
    return Message(*(getattr(native, name) for name in Message.__struct_fields__))
