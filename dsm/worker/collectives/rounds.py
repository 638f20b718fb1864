"""The rounds of a group's barrier that make up a collective operation.

The first round compares the ranks' calls and carries small values.  A transfer through channels ends with
another round, so it succeeds on all ranks or on none.  A rank that fails closes its channels, which sends its
neighbours to that round too.  The barrier therefore handles all timeouts and deaths.
"""

import contextlib
import math
import operator
import os
import time
from collections.abc import Callable
from typing import Any

import msgspec

from dsm._native import lib
from dsm.base.limits import MAX_VALUE_BYTES
from dsm.errors import BrokenBarrierError, DSMError, UsageError
from dsm.worker.collectives.channels import NONCE_BYTES, Channels, Pattern
from dsm.worker.compat import numpy_allocator
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.runtime.timer import Timed
from dsm.worker.synchronization.barriers import COLLECTIVE, LISTENING, Barriers
from dsm.worker.synchronization.contributions import (
    Contribution,
    Failure,
    FailureKind,
    Value,
    mismatch,
)

#: The most bytes of a contribution that are not its value's contents.
_OVERHEAD_BYTES = 128
#: Values are small if those of all ranks together have at most this size, or each has the second size.
_SMALL_TOTAL_BYTES, _ALWAYS_SMALL_BYTES = 48 * 1024, 128
_SCHEDULE = Pattern()
_TRANSFER = "an operation with large values"
_ERRORS = {FailureKind.ERROR: UsageError, FailureKind.STOPPED_WAITING: BrokenBarrierError}
_encode, _write_value = msgspec.msgpack.Encoder().encode, lib.dsm_value_write
_decode_any = msgspec.msgpack.Decoder().decode
_rank_of = operator.attrgetter("rank")


class RanksLostError(Exception):
    """With replicas, ranks have died during a transfer.  All others get this, and start again."""


class Rounds:
    """One rank's rounds in a group of `size` ranks."""

    def __init__(self, attachment: Attachment, barriers: Barriers, rank: int, size: int) -> None:
        self._attachment = attachment
        self._barriers = barriers
        #: The ranks that took part in the last round, and their contributions.
        self.ranks = self._all_ranks = tuple(range(size))
        self._last: list[Contribution] = []
        self._rank, self._node = rank, attachment.node_id
        self._channels: Channels | None = None
        #: The size of a small value if only one rank has one, and if all ranks do.
        self.root_room = self.room = MAX_VALUE_BYTES
        if size > 1:
            barrier = barriers.open(COLLECTIVE, None)
            self._round_buffer = barrier.round_buffer()
            self.root_room = min(MAX_VALUE_BYTES, barrier.info.round_bytes // size) - _OVERHEAD_BYTES
            self.room = min(self.root_room, max(_ALWAYS_SMALL_BYTES, _SMALL_TOTAL_BYTES // size))

    def meet(
        self, call: str, value: Value, deadline: float, periodic: PeriodicCheck | None = None
    ) -> list[Contribution]:
        """Pass one round, and return its contributions by rank.  `periodic` runs while this rank waits.

        Raises
        ------
        UsageError
            The calls differ, or a rank has brought a `Failure` of the kind ERROR.
        """
        barriers = self._barriers
        serial, failures = barriers.serial, barriers.failures
        if len(self._all_ranks) == 1:  # several such jobs can share a node, and so its round buffer
            barriers.wait(None, 1, None)
            return [Contribution(0, self._node, serial, failures, False, call, value)]
        data = _encode((self._rank, self._node, serial, failures, self._channels is not None, call, value))
        timeout = None if deadline == math.inf else max(0, round(deadline - time.monotonic(), 3))
        _write_value(data, len(data))
        if periodic is None:
            barriers.wait(COLLECTIVE, None, timeout)
        else:
            barriers.open(COLLECTIVE, None).wait(timeout, periodic)
        ranks = self.ranks = barriers.last_survivors or self._all_ranks
        found = self._last = self._round_buffer.read(len(ranks))
        found.sort(key=_rank_of)
        regular = 0
        for each in found:
            if each.rank == regular and each.call == call and each.serial == serial and not each.failures:
                regular += type(each.value) is not Failure
        barriers.serial = (serial if serial and regular == len(ranks) else self._check(found, ranks)) + 1
        return found

    def swap(self, data: bytes) -> list[Any]:
        """Pass a round that compares no calls, and return the items of the survivors in any order.

        `data` is the MessagePack of this rank's item, which must be small.
        """
        if len(self._all_ranks) == 1:
            return [_decode_any(data)]
        self.announce(data, None)
        return self._round_buffer.read(len(self.ranks), _decode_any)

    def announce(self, data: bytes, timeout: float | None) -> None:
        """Like `swap`, but read nothing.  The other ranks may `listen` instead."""
        if len(self._all_ranks) > 1:
            _write_value(data, len(data))
            self._barriers.wait(COLLECTIVE, None, timeout)
            self.ranks = self._barriers.last_survivors or self._all_ranks

    def listen(self) -> list[Any]:
        """Pass a round in which one other rank calls `announce`.  Return its item, if no rank was absent."""
        self._barriers.wait(LISTENING, None, None)
        self.ranks = self._barriers.last_survivors or self._all_ranks
        return self._round_buffer.read(1, _decode_any) if self.ranks is self._all_ranks else []

    def _check(self, found: list[Contribution], ranks: tuple[int, ...]) -> int:
        """Return the serial number of a round, or raise its error."""
        self._barriers.forget_collectives()
        if not found:
            self._attachment.nodes()  # explains that the node is closed or lost
        for each in found:
            if isinstance(each.value, Failure) and each.value.kind in _ERRORS:
                raise _ERRORS[each.value.kind](f"rank {each.rank} failed in {each.call}: {each.value.reason}")
        serials, calls = {each.serial for each in found} - {0}, {each.call for each in found}
        failures = {each.failures for each in found if each.serial or each.failures}
        if tuple(map(_rank_of, found)) != ranks or max(len(calls), len(serials), len(failures)) > 1:
            raise mismatch(found, ranks)
        return max(serials, default=1)

    def report(self, call: str, error: BaseException, deadline: float) -> None:
        """Make the other ranks' next round fail, because this rank is about to raise `error`."""
        failure = self._failure(error)
        with contextlib.suppress(DSMError):
            self.meet(call, failure, 0 if failure.kind is FailureKind.STOPPED_WAITING else deadline)

    def _failure(self, error: BaseException) -> Failure:
        reason = f"{type(error).__name__}: {error}".encode(errors="replace")[: self.root_room]
        has_stopped_waiting = isinstance(error, TimeoutError) or not isinstance(error, Exception)
        kind = FailureKind.STOPPED_WAITING if has_stopped_waiting else FailureKind.ERROR
        return Failure(reason.decode(errors="ignore"), kind)

    def count_failure(self) -> None:
        """Record that a call has failed.  The program may repeat it or skip it, so other ranks must know."""
        self._barriers.failures += 1
        self._barriers.of_thread.barriers.pop(None, None)  # only Python code resets the count
        self.disconnect()  # other ranks may be waiting at the channels

    def transfer[T](self, work: Callable[[Channels], T], deadline: float, pattern: Pattern = _SCHEDULE) -> T:
        """Run `work` on all ranks of the last round, and return its result once all have succeeded."""
        nodes = {each.rank: each.node for each in self._last}
        channels = self._channels
        if channels is None or channels.nodes != nodes or not all(each.is_connected for each in self._last):
            self.disconnect()
            channels = self._channels = Channels(self._attachment, self._rank, nodes)
        channels.deadline = deadline
        if pattern not in channels.patterns:
            nonce = os.urandom(NONCE_BYTES)
            self._together(channels, lambda it: it.dial(pattern, nonce), nonce)
            nonces = {each.rank: each.value for each in self._last}
            # This needs its own round, because a rank's failure does not close its unclaimed channels.
            self._together(channels, lambda it: it.claim(pattern, nonces), None)
            channels.patterns.add(pattern)
        with numpy_allocator.private():
            return self._together(channels, work, None)

    def _together[T](self, channels: Channels, work: Callable[[Channels], T], value: Value) -> T:
        """Run `work`, then pass a round with `value`; return the result of the first."""
        try:
            with Timed("collective"):
                result = work(channels)
        except BaseException as error:
            self.disconnect()
            if not isinstance(error, ConnectionError):
                self.report(_TRANSFER, error, channels.deadline)
                raise
            value = Failure(self._failure(error).reason, FailureKind.LOST_CHANNEL)
        found = self.meet(_TRANSFER, value, channels.deadline)
        failures = [(each.rank, each.value.reason) for each in found if isinstance(each.value, Failure)]
        if failures:  # a rank may have died after its arrival, with data in flight
            found = self.meet(_TRANSFER, None, channels.deadline)
        if len(found) != len(channels.nodes):
            raise RanksLostError
        for rank, reason in failures:
            raise BrokenBarrierError(f"rank {rank} could not exchange its values: {reason}")
        return result

    def disconnect(self) -> None:
        """Close the channels.  The next transfer opens new ones."""
        channels, self._channels = self._channels, None
        if channels is not None:
            channels.close()

    def abandon(self) -> None:
        """See `Channels.abandon`."""
        if self._channels is not None:
            self._channels.abandon()
