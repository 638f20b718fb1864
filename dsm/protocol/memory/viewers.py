"""Tracks which processes of a node may have views of a region, which keep its addresses in use.

A process becomes a *viewer* of a region by mapping it.  It is notified when the region is retired, and
stays a viewer until it exits or reports that its last view is gone.  All viewers of an arena count as viewers
of its packed regions, so a live packed region needs no entry here.
"""

from collections.abc import Iterable


class Viewer:
    """One process."""

    def __init__(self) -> None:
        self.regions: set[int] = set()
        #: Those of `regions` that are retired, but that the process has not been told about.
        self.unreported: list[int] = []


class RegionViewers:
    """The viewers of all regions on one node."""

    def __init__(self) -> None:
        #: Region -> its viewers; never empty.
        self._viewers: dict[int, set[Viewer]] = {}
        #: Retired region that this node has not vacated -> its arena, or 0.
        self._retired: dict[int, int] = {}
        #: The retired regions without viewers.
        self.unreachable: set[int] = set()

    def add(self, viewer: Viewer, region: int) -> None:
        """Record that a process may have views of a region."""
        if region in viewer.regions:
            return
        viewer.regions.add(region)
        self._viewers.setdefault(region, set()).add(viewer)
        if region in self._retired:
            self.unreachable.discard(region)
            viewer.unreported.append(region)

    def inherit(self, viewer: Viewer, regions: set[int], live: Iterable[int]) -> None:
        """Record the views that a process has from its parent or from an earlier attachment."""
        retired = [each for each, arena in self._retired.items() if (arena or each) in regions]
        for region in (*regions.intersection(live), *retired):
            self.add(viewer, region)

    def retire(self, region: int, arena: int = 0) -> set[Viewer]:
        """Record that a region was destroyed, and return the viewers to tell.  Repeating this is harmless."""
        if region in self._retired:
            return set()
        viewers = set(self._viewers.get(arena or region, ()))
        for viewer in viewers:
            self.add(viewer, region)
            viewer.unreported.append(region)
        self._retired[region] = arena
        if not viewers:
            self.unreachable.add(region)
        return viewers

    def remove(self, viewer: Viewer, regions: Iterable[int]) -> None:
        """Record that a process has no views of these regions."""
        for region in viewer.regions.intersection(regions):
            viewer.regions.remove(region)
            self._viewers[region].remove(viewer)
            if not self._viewers[region]:
                del self._viewers[region]
                if region in self._retired:
                    self.unreachable.add(region)

    def vacate(self, region: int) -> None:
        """Forget an unreachable region."""
        self.unreachable.remove(region)
        del self._retired[region]
