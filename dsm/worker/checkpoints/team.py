"""Lets the ranks of a job do something together and all learn the outcome.

The outcomes travel through the collective operations.  The team adds one rule: an action fails if a rank has
died since the previous one, because that rank's share of the work may be missing.
"""

from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from dsm.base.types import HeapOptions, RegionInfo, RegionOptions
from dsm.errors import AddressRangeError, DSMError, Status, error_for, status_of
from dsm.system.files.checkpoint_manifest import SavedBlocks, SavedHeap
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.collectives.operations import Collectives
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.synchronization.table import ObjectTable

REGION_PREFIX = "dsm.checkpoint."
_REGION_BYTES = 2 * 1024 * 1024
#: Names the team's calls in the error that ranks get if they make different calls.
_CALL = "node.step or attach() with DSM_CHECKPOINT"


class TeamError(Exception):
    """An action failed on at least one rank.  All ranks get this error, so they are still in step."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.error = error_for(status, message)


class HeapContents(Protocol):
    """The part of a heap's state that is not in its regions."""

    def describe(self) -> SavedHeap:
        """Return the heap's options and counters."""

    def blocks_in(self, extent: RegionInfo) -> list[SavedBlocks]:
        """Return the allocated blocks of an extent."""

    def restore_extent(self, region: int, blocks: list[SavedBlocks], requested: int) -> None:
        """Add a region with these blocks to this node's pool, and `requested` bytes to its counter."""

    def count_direct_block(self) -> None:
        """Count a restored block that has a region of its own."""


class Team:
    """One rank's connection to the other ranks of its job.  Without `collectives`, the rank is alone."""

    def __init__(
        self, attachment: Attachment, regions: RegionTable, objects: ObjectTable,
        open_heap: Callable[[HeapOptions], HeapContents], collectives: Collectives | None,
    ) -> None:  # fmt: skip
        self.attachment = attachment
        self.regions = regions
        self.objects = objects
        self.open_heap = open_heap
        self._collectives = collectives
        self._rank, size = (collectives.rank, collectives.size) if collectives else (0, 1)
        #: The ranks that took part in the last action.
        self.ranks = tuple(range(size))
        self._actions = 0
        self._region_name = f"{REGION_PREFIX}{size}"

    def open_region(self) -> None:
        """Call this after any resume, because the region could take the addresses of a saved heap."""
        self._region, _ = self.regions.create(RegionOptions(_REGION_BYTES, self._region_name))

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
        except AddressRangeError as error:  # it has no status of its own
            outcome = Status.LIMIT, _printable(error)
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
        """Return whether no lower rank has asked this during the current `each`, in its periodic check."""
        waiting_in = self._region.buffer.cast("Q")
        waiting_in[self._rank] = self._actions
        return self._actions not in waiting_in[: self._rank]

    def _gather(self, data: bytes, periodic: PeriodicCheck | None) -> list[bytes]:
        if self._collectives is None:
            return [data]
        self._actions += 1
        barriers = self._collectives.barriers
        if barriers.failures:  # as after a plain barrier, earlier collective calls need not match
            barriers.forget_collectives()
        gathered = self._collectives.share(_CALL, data, None, periodic)
        before, self.ranks = self.ranks, tuple(gathered)
        if self.ranks != before:
            raise TeamError(Status.NODE_LOST, "a node died during a checkpoint operation")
        return list(gathered.values())


def _printable(error: Exception) -> str:
    """Paths need not be valid UTF-8."""
    return str(error).encode(errors="backslashreplace").decode()
