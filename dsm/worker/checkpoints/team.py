"""Lets the ranks of a job do something together and all learn the outcome.

In each round, every rank writes into its part of a shared region, passes the job's barrier, and reads all
parts.  Rounds alternate between the halves of the region, so a fast rank cannot overwrite unread results.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

import msgspec

from dsm.base.types import RegionOptions
from dsm.errors import DSMError, Status, UsageError, error_for, status_of
from dsm.worker.heaps.heap import HeapTable
from dsm.worker.heaps.memory import HeapContext
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.synchronization.objects import Barrier
from dsm.worker.synchronization.table import ObjectTable

REGION_PREFIX = "dsm.checkpoint."
#: The region is the first of its cluster.  If it grew, it would take the addresses of saved heaps.
_HALF_BYTES = 1024 * 1024
#: The first round of a result: number of the round, length of the result, and its first bytes.
_FIRST = struct.Struct("<QQ16s")


class TeamError(Exception):
    """An action failed on at least one rank.  All ranks get this error, so they are still in step."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.error = error_for(status, message)


class Team:
    """One rank's connection to the other ranks of a job of `size` workers."""

    def __init__(self, context: HeapContext, objects: ObjectTable, heaps: HeapTable, size: int) -> None:
        self.context = context
        self.objects = objects
        self.heaps = heaps
        self._size = size
        self._rank = context.attachment.rank if size > 1 else 0
        #: The ranks that took part in the last round.
        self.ranks = tuple(range(size))
        self._round = 0
        options = RegionOptions(2 * _HALF_BYTES, f"{REGION_PREFIX}{size}")
        self.region, _ = context.regions.create(options)
        self._memory = self.region.buffer

    @property
    def position(self) -> int:
        """Index of this rank in `ranks`."""
        return self.ranks.index(self._rank)

    def first(self, action: Callable[[], object]) -> Any:
        """Run `action` on the lowest rank, and return its result on all ranks; see `each`."""
        return self.each(action if self.position == 0 else lambda: None)[0]

    def each(self, action: Callable[[], object], periodic: PeriodicCheck | None = None) -> list[Any]:
        """Run `action` on every rank, and return all results as plain lists, dicts and values.

        `periodic` runs until all ranks have arrived.

        Raises
        ------
        TeamError
            An action failed, or a rank has died with its node since the previous call.
        """
        outcome: tuple[int, object]
        try:
            outcome = Status.OK, action()
        except DSMError as error:
            outcome = status_of(error), _printable(error)
        except OSError as error:
            advice = "Check that the directory has free space and that every host can access it"
            outcome = Status.USAGE, f"rank {self._rank} got {_printable(error)}. {advice}"
        gathered = self._gather(msgspec.msgpack.encode(outcome), periodic)
        outcomes = [msgspec.msgpack.decode(data) for data in gathered]
        for status, result in outcomes:
            if status != Status.OK:
                raise TeamError(status, result)
        return [result for _, result in outcomes]

    def is_lowest_waiter(self) -> bool:
        """Return whether no lower rank has arrived in `each`.  Only valid in its periodic check."""
        half = self._memory[self._round % 2 * _HALF_BYTES :]
        return all(
            _FIRST.unpack_from(half, rank * _FIRST.size)[0] != self._round for rank in range(self._rank)
        )

    def _gather(self, data: bytes, periodic: PeriodicCheck | None) -> list[bytearray]:
        parts = self._exchange(_FIRST.pack(self._round + 1, len(data), data), _FIRST.size, periodic)
        rounds, lengths, starts = zip(*map(_FIRST.unpack, parts), strict=True)
        for rank, number in zip(self.ranks, rounds, strict=True):
            if number != self._round:
                raise UsageError(
                    f"cannot coordinate checkpoints: rank {rank} called node.barrier() instead. Assign "
                    "node.step on every rank at the same point, and give all ranks the same DSM_CHECKPOINT"
                )
        results = list(map(bytearray, starts))
        width = min(max(lengths), _HALF_BYTES // self._size)
        for start in range(len(starts[0]), max(lengths), width):
            parts = self._exchange(data[start : start + width], width)
            for result, length, part in zip(results, lengths, parts, strict=True):
                result.extend(part[: max(0, length - start)])
        return [result[:length] for result, length in zip(results, lengths, strict=True)]

    def _exchange(self, data: bytes, width: int, periodic: PeriodicCheck | None = None) -> list[memoryview]:
        self._round += 1
        half = self._memory[self._round % 2 * _HALF_BYTES :]
        half[self._rank * width :][: len(data)] = data
        if self._size > 1:
            Barrier.open(self.objects, self.context.attachment, None, None).wait(None, periodic)
            before, self.ranks = self.ranks, self.objects.last_survivors or tuple(range(self._size))
            if self.ranks != before:
                raise TeamError(Status.NODE_LOST, "a node died during a checkpoint operation")
        return [half[rank * width :][:width] for rank in self.ranks]


def _printable(error: Exception) -> str:
    """Paths need not be valid UTF-8."""
    return str(error).encode(errors="backslashreplace").decode()
