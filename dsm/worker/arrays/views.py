"""Notices when the last view of a closed region is gone, and frees what remains of the region.

Every view refers to a `Region` object through its ``base``, so weak references to these objects are enough.
Their callbacks run no Python code, because a finalizer would swallow Ctrl-C and the errors of page faults.
The thread that receives the manager's answers does the work instead, and only it changes the tables.

Views outlive their node, so the tables belong to the process.
"""

import contextlib
import weakref
from collections import deque
from collections.abc import Callable
from itertools import batched

from dsm import _native
from dsm.base.limits import STALE_VIEW_CHECK_S
from dsm.base.types import RegionInfo
from dsm.errors import AddressRangeError, DSMError
from dsm.protocol.wire import control
from dsm.protocol.wire.control import MAX_LISTED_NUMBERS
from dsm.system.log import logger
from dsm.worker.runtime import region_labels
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.session import Descriptors, ManagerSession

#: A cluster's id and a region's number.
_Key = tuple[str, int]

#: The cluster and description of each `Region` object, and the objects that have been collected.
_objects: dict[weakref.ref[object], tuple[str, RegionInfo]] = {}
_collected: deque[weakref.ref[object]] = deque()
#: The number of objects for each region.  A region that is opened again gets a new one.
_counts: dict[_Key, int] = {}
#: Those of the regions that are not packed.
_reserved: dict[_Key, RegionInfo] = {}
_has_had_views = False


class ViewTracker:
    """Reports this process's views to one node.  `drop` closes a region that was destroyed."""

    def __init__(self, attachment: Attachment, drop: Callable[[int], None]) -> None:
        self._attachment = attachment
        self._drop = drop
        #: The regions of earlier attachments whose addresses this node may not guard.
        self._earlier = dict(_reserved)
        #: The session that has an `AwaitRetired` pending.
        self._listening: ManagerSession | None = None
        #: The regions that the manager has reported as retired: with views, and without.
        self._stale: set[int] = set()
        self._unreachable: list[int] = []
        attachment.upkeep = self._upkeep

    def inherit(self, is_child: bool = False) -> None:
        """Report the views that this process had before it attached."""
        if not _has_had_views:
            return
        session, own = self._attachment.session, self._attachment.cluster
        inherited = [number for cluster, number in _reserved.copy() if cluster == own]
        for numbers in batched(inherited, MAX_LISTED_NUMBERS, strict=False):
            session.call(control.InheritViews(list(numbers)), control.Done)
        if not is_child:  # a child's views were guarded all along
            packed = {
                it.region: it for cluster, it in _objects.copy().values() if it.arena and cluster == own
            }
            for numbers in batched(packed, MAX_LISTED_NUMBERS, strict=False):
                found, _ = session.call(control.FindUnguarded(list(numbers)), control.RegionsRetired)
                self._earlier.update({(own, number): packed[number] for number in found.regions})
        session.post(control.InheritViews([]), lambda done, received: self.listen())

    def listen(self) -> None:
        """Start waiting for regions to be destroyed."""
        if self._listening is not self._attachment.session:
            self._listening = self._attachment.session
            self._stale, self._unreachable = set(), []  # these were the parent's
            self._report()

    def check_addresses(self, info: RegionInfo) -> None:
        """Raise `AddressRangeError` if mapping a region would show its data in a stale view."""
        for key in self._overlapping(info):
            if key != (self._attachment.cluster, info.region):
                raise AddressRangeError(
                    f"cannot map region {info.options.name or info.region!r}: this process still has a view "
                    f"of region {self._earlier[key].options.name or key[1]!r} at its addresses, from before "
                    "it attached. Delete the old arrays, heaps and blocks, and try again"
                )

    def add(self, region: object, info: RegionInfo) -> None:
        """Start tracking a new `Region` object."""
        global _has_had_views
        _has_had_views = True
        self._collect()  # first, so that the shim can recycle the record of a region that is opened again
        cluster = self._attachment.cluster
        key = cluster, info.region
        _counts[key] = _counts.get(key, 0) + 1
        if not info.arena:
            _reserved[key] = info
        _objects[weakref.ref(region, _collected.append)] = cluster, info

    def _overlapping(self, info: RegionInfo) -> list[_Key]:
        return [
            key
            for key, other in self._earlier.items()
            if other.address < info.address + info.size and info.address < other.address + other.size
        ]

    def _retired(self, answer: control.RegionsRetired, _: Descriptors) -> None:
        for number in answer.regions:
            try:
                self._drop(number)
            except Exception:  # no caller would get it
                logger.exception("cannot close region %d, which was destroyed", number)
            if (self._attachment.cluster, number) in _counts:
                self._stale.add(number)
            else:
                self._unreachable.append(number)
        if answer.regions:
            self._collect()
            self._report()

    def _upkeep(self) -> float | None:
        if self._listening is not self._attachment.session:
            return None
        self._collect()
        if self._unreachable:
            self._report()
        return STALE_VIEW_CHECK_S if self._stale else None

    def _report(self) -> None:
        numbers = self._unreachable[:MAX_LISTED_NUMBERS]
        del self._unreachable[:MAX_LISTED_NUMBERS]
        with contextlib.suppress(DSMError):  # the node is lost or closed
            self._attachment.session.post(control.AwaitRetired(numbers), self._retired)

    def _collect(self) -> None:
        while _collected:
            cluster, info = _objects.pop(_collected.popleft())
            _counts[cluster, info.region] -= 1
            if not _counts[cluster, info.region]:
                self._forget(cluster, info)

    def _forget(self, cluster: str, info: RegionInfo) -> None:
        number = info.region
        for table in (_counts, _reserved, self._earlier):
            table.pop((cluster, number), None)
        if (self._attachment.cluster, number) in _counts:  # the labels and the shim know no clusters
            return
        region_labels.note_unreachable(info)
        if not info.arena and not self._overlapping(info):
            _native.lib.dsm_region_forget(number, info.address, info.size)
        if number in self._stale:
            self._stale.remove(number)
            self._unreachable.append(number)
