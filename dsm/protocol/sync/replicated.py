"""Runs the `SyncMachine` of every company that this node leads or backs up.

The leader records each input, and holds the replies back until the backups have it (ordering rule 20).

A worker's departure changes all objects together, so a snapshot must show them at one instant.  The leader
saves the whole machine and sends it in pieces.  A new backup skips the inputs before the first piece, and
queues the later ones until it has the last.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import msgspec

from dsm.errors import InternalError, WireError
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.home_calls import HomeCall
from dsm.protocol.sync.machine import Input, NumberedReply, SyncMachine
from dsm.protocol.sync.state import Description
from dsm.protocol.vector_time import ObjectTimes
from dsm.protocol.wire.companies import Topic


class _SnapshotPiece(msgspec.Struct, array_like=True, tag=9):
    data: bytes
    is_last: bool


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[Input | _SnapshotPiece, int]).decode


@dataclass(eq=False, repr=False)
class ReplicatedHomes:
    """This node's copies of synchronization objects."""

    #: Carries inputs to the backups.
    _replicator: Replicator
    #: Returns the time in nanoseconds, for `dsm status`.
    _clock: Callable[[], int]
    #: ``deliver(company, reply)`` sends a reply that is safe.
    _deliver: Callable[[int, NumberedReply], None]

    def __post_init__(self) -> None:
        #: The companies that this node leads, and those of which it has a complete copy.
        self.led: dict[int, SyncMachine] = {}
        self._copies: dict[int, SyncMachine] = {}
        #: Incomplete snapshots, and the inputs that follow them.
        self._arriving: dict[int, tuple[SyncMachine, list[tuple[Input, int]]]] = {}
        #: A machine keeps its founder's clock.  This is how far that clock is ahead of this node's.
        self._ahead: dict[int, int] = {}
        #: Safe replies.  Delivering one can cause further calls, whose replies must not overtake the rest.
        self._due: deque[tuple[int, NumberedReply]] = deque()
        self._replicator.register(Topic.SYNC, self)
        self._replicator.on_founded.append(self._start_empty)

    # -- the leader --------------------------------------------------------------------------------------

    def call(self, company: int, call: HomeCall) -> None:
        """Execute a call, unless an earlier leader has done so; raise `WireError` if it is out of order."""
        if company not in self.led:
            raise WireError(f"node {call.node} called company {company}, which this node does not lead")
        expected = self.led[company].executed(call.node) + 1
        if call.serial > expected:
            raise WireError(f"node {call.node} sent call {call.serial} before call {expected}")
        if call.serial in (0, expected):  # ordering rule 31
            self.execute(company, call)

    def execute(self, company: int, given: Input) -> None:
        """Execute an input here and on the backups."""
        now = self._now(company)
        replies = self.led[company].execute(given, now)
        self._replicator.record(company, Topic.SYNC, _encode((given, now)))
        self._reply_when_safe(company, replies)

    def _reply_when_safe(self, company: int, replies: list[NumberedReply]) -> None:
        if replies:
            self._replicator.when_safe(company, partial(self._reply, company, replies))

    def _reply(self, company: int, replies: list[NumberedReply]) -> None:
        due, is_delivering = self._due, bool(self._due)
        due.extend((company, reply) for reply in replies)
        while due and not is_delivering:
            self._deliver(*due[0])
            due.popleft()

    def _now(self, company: int) -> int:
        return self._clock() + self._ahead.get(company, 0)

    def describe(self) -> Iterator[Description]:
        """Describe the objects that this node serves."""
        for company, machine in self.led.items():
            for described in machine.home.describe():
                yield described.shifted(-self._ahead.get(company, 0))

    def snapshot(self, company: int) -> Iterator[bytes]:
        """Yield the company's current state in pieces."""
        pieces = self.led[company].save()
        for count, piece in enumerate(pieces, 1):
            yield _encode((_SnapshotPiece(piece, count == len(pieces)), self._now(company)))

    # -- backups -----------------------------------------------------------------------------------------

    def _start_empty(self, company: int) -> None:
        self._copies[company] = SyncMachine(SyncHome(), ObjectTimes())

    def apply(self, company: int, change: bytes) -> None:
        """Execute an input, or store a piece of a snapshot."""
        try:
            given, now = _decode(change)
            self._ahead[company] = now - self._clock()
            if isinstance(given, _SnapshotPiece):
                self._add_piece(company, given)
            elif company in self._copies:
                self._copies[company].execute(given, now)
            elif company in self._arriving:
                self._arriving[company][1].append((given, now))
        except (msgspec.MsgspecError, ValueError, OverflowError, InternalError) as error:
            raise WireError(f"invalid change to the objects of company {company}: {error}") from None

    def _add_piece(self, company: int, piece: _SnapshotPiece) -> None:
        machine, inputs = self._arriving.setdefault(company, (SyncMachine(SyncHome(), ObjectTimes()), []))
        machine.restore(piece.data)
        if piece.is_last:
            del self._arriving[company]
            self._copies[company] = machine
            for given, now in inputs:
                machine.execute(given, now)

    def forget(self, company: int) -> None:
        """Delete a company's copy."""
        self._copies.pop(company, None)
        self._arriving.pop(company, None)

    def take_over(self, company: int) -> None:
        """Lead a company, and repeat the replies that may have been lost (ordering rule 31)."""
        machine = self.led[company] = self._copies.pop(company)
        self._reply_when_safe(company, machine.unacknowledged())
