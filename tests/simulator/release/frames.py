"""Frames under release consistency: their twins, and the diffs between nodes.

A frame may be written while it is copied for a diff, and while bytes of a diff are stored
in it. So each of these takes two steps here, and workers and other nodes run in between.  The payload of a
diff is a list of (page, offset, byte).
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.messages import (
    Apply,
    DiffPart,
    Discard,
    Fill,
    Kind,
    LowerRuns,
    Message,
    Runs,
    SendDiff,
    SendPayload,
    Twin,
)
from simulator.network import Transfer
from simulator.node import NodeRegion
from simulator.release.truth import ReleaseTruth
from simulator.sync import SyncNode
from simulator.trace import What, message_text
from simulator.truth import Truth
from simulator.worker import LEVEL
from simulator.world import Violation

#: page, offset, byte.
Byte = tuple[int, int, int]


class SettledTransfer(Transfer):
    """Pages that were copied before they were sent."""

    __slots__ = ()

    def leave(self) -> None:
        """Release no frames."""


class LiveRegion(NodeRegion):
    """The frames and twins of a region on one node."""

    __slots__ = ("twins",)

    def __init__(self, number: int, truth: object, fill: int) -> None:
        super().__init__(number, truth, fill)
        #: Page -> the copy of its frame from before any worker could write it.
        self.twins: dict[int, list[int]] = {}

    def send(self, sender, receiver, message: Message) -> Transfer:
        """Send a copy of pages, without their unflushed writes."""
        transfer = SettledTransfer(sender, receiver, message, self)
        for page in self.twins.keys() & range(message.page, message.page + message.count):
            transfer.payload[page - message.page] = self.settled(page)
        return transfer

    def settled(self, page: int) -> list[int]:
        return list(self.twins[page])


class DiffTransfer(Transfer):
    """A message with changed bytes in flight.  They were copied, so no frame is frozen."""

    __slots__ = ("changes",)

    def __init__(
        self,
        sender,
        receiver,
        message: Message,
        region: LiveRegion,
        changes: list[Byte],
    ) -> None:
        self.sender = sender
        self.receiver = receiver
        self.message = message
        self.region = region
        self.payload = []
        self.accepted = False
        self.changes = changes

    def leave(self) -> None:
        """Release no frames."""


def runs_of(pages: list[int]) -> Runs:
    """Return ascending pages as runs."""
    rows: list[list[int]] = []
    for page in pages:
        if rows and rows[-1][0] + rows[-1][1] == page:
            rows[-1][1] += 1
        else:
            rows.append([page, 1])
    return np.array(rows, np.int64).reshape(-1, 2)


def pages_of(runs: Runs) -> list[int]:
    """Return the pages of runs."""
    return [page for first, count in runs.tolist() for page in range(first, first + count)]


def touched_pages(changes: list[Byte]) -> list[int]:
    """Return the pages with changes, in ascending order."""
    return sorted({page for page, _, _ in changes})


def changes_of(changes: list[Byte], runs: Runs) -> list[Byte]:
    """Return the changes to some runs of pages."""
    pages = set(pages_of(runs))
    return [change for change in changes if change[0] in pages]


def header(region: int, request: int, node: int, changes: list[Byte]) -> Message:
    """Return the header of a message with at least one change."""
    low, high = changes[0][0], changes[-1][0]
    return Message(int(Kind.DIFF), region, low, high - low + 1, request, node)


class TwinningNode(SyncNode):
    """A node whose frames have twins."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.actions[Twin] = self.do_twin
        self.actions[SendPayload] = self.do_send_payload
        self.halves[LowerRuns] = self.begin_lower_runs, self.finish_lower_runs
        self.halves[SendDiff] = self.begin_diff, self.finish_diff
        self.halves[Apply] = self.begin_apply, self.finish_apply
        #: Page -> the first half of its frame, for the diff in progress.
        self._copies: dict[int, list[int]] = {}

    def make_region(self, region: RegionInfo, truth: Truth, fill: int) -> NodeRegion:
        """Return the frames of a region."""
        if isinstance(truth, ReleaseTruth):
            return LiveRegion(region.region, truth, fill)
        return super().make_region(region, truth, fill)

    def frames_of(self, number: int, effect: object) -> LiveRegion:
        """Return a region of release consistency, which must not have been dropped."""
        home = self.live(number, effect)
        return home

    # -- access -----------------------------------------------------------------------------------

    def begin_lower_runs(self, effect: LowerRuns) -> None:
        """Write the wanted table."""
        home = self.live(effect.region, effect)
        level = int(effect.level)
        for page in pages_of(effect.runs):
            home.wanted[page] = min(home.wanted[page] & LEVEL, level)
            home.truth.lowered(self.number, page, level)

    def finish_lower_runs(self, effect: LowerRuns) -> None:
        """Read the applied tables, and wait for the workers that still have access."""
        commanded: set[tuple[int, int]] = set()
        for page, count in effect.runs.tolist():
            commanded |= self.command_workers(effect, page, count)
        self.await_workers(effect.token, commanded)

    # -- twins and diffs --------------------------------------------------------------------------

    def do_twin(self, effect: Twin) -> None:
        """Make the twins of frames that no worker can write yet."""
        home = self.frames_of(effect.region, effect)
        for page in range(effect.page, effect.page + effect.count):
            self._at_rest(home, page, "makes the twin of")
            if page in home.twins:
                raise Violation(f"node {self.number}: r{effect.region} p{page} gets a second twin")
            home.twins[page] = list(home.frames[page])

    def begin_diff(self, effect: SendDiff) -> None:
        """Copy the first half of each frame."""
        home = self.frames_of(effect.region, effect)
        for page in pages_of(effect.runs):
            if page not in home.twins:
                raise Violation(f"node {self.number}: {effect}, but page {page} has no twin")
            if not effect.keep:
                self._at_rest(home, page, "compares")
            self._copies[page] = home.frames[page][: home.words // 2]

    def finish_diff(self, effect: SendDiff) -> None:
        """Copy the second half of each frame, and send the differences between copy and twin."""
        home = self.frames_of(effect.region, effect)
        changes: list[Byte] = []
        for page in pages_of(effect.runs):
            if not effect.keep:
                self._at_rest(home, page, "compares")
            copy = self._copies.pop(page) + home.frames[page][home.words // 2 :]
            twin = home.twins.pop(page)
            changes += self.changed_bytes(home, page, copy, twin)
            if effect.keep:
                home.twins[page] = self.new_twin(home, page, copy)
        parts = self._send_changes(effect, home, changes)
        self.engine.diffed(
            effect.region, effect.request, runs_of(touched_pages(changes)), parts, self.world.now
        )
        self.collect()

    def changed_bytes(self, home: LiveRegion, page: int, copy: list[int], twin: list[int]) -> list[Byte]:
        """Return the bytes in which the copy of a frame differs from its twin."""
        return [(page, offset, byte) for offset, byte in enumerate(copy) if byte != twin[offset]]

    def new_twin(self, home: LiveRegion, page: int, copy: list[int]) -> list[int]:
        """Return the new twin of a page that stays writable: the copy that was compared."""
        return copy

    def _send_changes(self, effect: SendDiff, home: LiveRegion, changes: list[Byte]) -> list[DiffPart]:
        """Split changes into one or more payloads, and send them unless they are for this node."""
        random = self.world.random
        parts = []
        while changes:
            part = len(changes) if random.random() < 0.7 else random.randint(1, len(changes))
            sent, changes = changes[:part], changes[part:]
            if effect.node != self.number:
                self.send_diff(
                    effect.node, header(effect.region, effect.request, self.number, sent), home, sent
                )
            parts.append((runs_of(touched_pages(sent)), sent))
        return parts

    def send_diff(self, node: int, message: Message, home: LiveRegion, changes: list[Byte]) -> None:
        """Send a message with changed bytes."""
        if node == self.number:
            raise Violation(f"node {self.number} sends a diff to itself: {message_text(message)}")
        if node not in self.closed and self.network.reaches(node):
            link = self.network.link(self.number, node)
            link.send_transfer(DiffTransfer(link.sender, link.receiver, message, home, changes))

    def do_send_payload(self, effect: SendPayload) -> None:
        """Send a part of a payload again."""
        home = self.frames_of(effect.message.region, effect)
        if self.losses.gone:
            self.losses.tally["diffs repeated after a death"] += 1
        changes = changes_of(effect.payload, effect.runs)
        self.send_diff(effect.node, effect.message, home, changes)

    def begin_apply(self, effect: Apply) -> None:
        """Store the first half of the changed bytes."""
        changes = changes_of(effect.payload, effect.runs)
        self.store_bytes(effect, changes[: len(changes) // 2])

    def finish_apply(self, effect: Apply) -> None:
        """Store the second half of the changed bytes."""
        changes = changes_of(effect.payload, effect.runs)
        self.store_bytes(effect, changes[len(changes) // 2 :])

    def store_bytes(self, effect: Apply, changes: list[Byte]) -> None:
        """Store exactly these bytes."""
        home = self.frames_of(effect.region, effect)
        for page, offset, byte in changes:
            if home.frames[page][offset] < 0:
                raise Violation(f"node {self.number}: {effect} into p{page}, which was never filled")
            home.frames[page][offset] = byte
            if page in home.twins:
                home.twins[page][offset] = byte

    def _at_rest(self, home: LiveRegion, page: int, why: str) -> None:
        truth = home.truth
        truth.at_rest(self.number, page, why)

    # -- frames with a twin are never overwritten ----------------------------------------------------------

    def do_fill(self, effect: Fill) -> None:
        """Fill frames with the initial value of the region."""
        self._without_twins(effect.region, effect.page, effect.count, effect)
        home = self.regions[effect.region]
        for page in range(effect.page, effect.page + effect.count):
            # Filling a page again that was never written changes nothing for its readers.
            if not (isinstance(home, LiveRegion) and home.frames[page] == [home.fill] * home.words):
                super().do_fill(Fill(effect.region, page, 1))

    def do_discard(self, effect: Discard) -> None:
        """Return the memory of frames."""
        self._without_twins(effect.region, effect.page, effect.count, effect)
        super().do_discard(effect)

    def store(self, transfer: Transfer, words: int) -> None:
        """Store a part of each page that is still wanted."""
        message = transfer.message
        for first, count in self.engine.wanted_runs(message):
            self._without_twins(message.region, first, count, message)
        super().store(transfer, words)

    def _without_twins(self, number: int, page: int, count: int, why: object) -> None:
        home = self.regions[number]
        if isinstance(home, LiveRegion) and any(p in home.twins for p in range(page, page + count)):
            raise Violation(f"node {self.number}: {why} into a frame that has a twin (r{number})")

    # -- diffs from other nodes ---------------------------------------------------------------------------

    def header(self, transfer: Transfer) -> None:
        """Handle the header of a message with pages; a diff is handled as a whole."""
        if transfer.message.kind != Kind.DIFF:
            super().header(transfer)

    def end(self, transfer: Transfer) -> None:
        """Handle a complete message with pages or changed bytes."""
        if not isinstance(transfer, DiffTransfer):
            super().end(transfer)
            return
        sender = transfer.sender.number
        if sender in self.closed:
            return
        message = transfer.message
        self.world.note(What.DIFF, self.number, sender, message.page, message.count, message)
        if not self.regions[message.region].dropped:
            runs = runs_of(touched_pages(transfer.changes))
            self.engine.diff_arrived(message, runs, transfer.changes, self.world.now)
