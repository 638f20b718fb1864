"""Combines the recordings of all nodes by site and by array."""

import os
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from dsm.protocol.wire.monitoring.profile import (
    ACTIVITIES,
    ACTIVITY_OF,
    Activity,
    ArrayRecording,
    Recording,
    Site,
    SiteTotal,
)

_SYNCHRONIZING = "barrier", "collective", "lock", "signal"
_IDLE = Site("", 0, "idle", "")


@dataclass(eq=False)
class SiteCost:
    """The time of all ranks at one site."""

    site: Site
    text: str = ""
    seconds: float = 0.0
    #: The totals of each rank, with the recordings that they belong to.
    parts: list[tuple[Recording, SiteTotal]] = field(default_factory=list)

    @property
    def count(self) -> int:
        """The number of calls, or of faults that needed the manager."""
        return sum(total.count for _, total in self.parts)

    @property
    def moved_bytes(self) -> int:
        """The bytes that have moved between nodes for these waits."""
        return sum(total.moved_bytes for _, total in self.parts)

    def share_of(self, name: Literal["write_s", "indexed_s", "jump_s", "backward_s", "hot_s"]) -> float:
        """Return a field of `SiteTotal` as a fraction of the site's time."""
        whole = sum(total.seconds for _, total in self.parts)
        return sum(getattr(total, name) for _, total in self.parts) / whole if whole else 0.0


def short_place(site: Site) -> str:
    """Return a site's line as ``lu.py:13``."""
    return f"{os.path.basename(site.file)}:{site.line}"


def no_time() -> dict[Activity, float]:
    """Return zero seconds for each activity."""
    return dict.fromkeys(ACTIVITIES, 0.0)


class JobCosts:
    """A job's times.  If the waits of a rank's threads add up to more than its time, they are scaled down."""

    def __init__(self, recordings: Sequence[Recording]) -> None:
        self.recordings = recordings
        self.sites: dict[Site, SiteCost] = {}
        #: By node and rank.
        self.ranks: dict[tuple[int, int], dict[Activity, float]] = {}
        #: By name and node.
        self.arrays: dict[str, dict[int, ArrayRecording]] = defaultdict(dict)
        for recording in recordings:
            self._add(recording)
        self.serial = [it for each in recordings for it in each.serial if it.seconds > 0]
        idle = self.sites.pop(_IDLE, None)
        #: True for a job from `dsm.start`.
        self.is_serial = bool(self.serial or idle)
        #: The idle time for which no line is known, as at a prompt.
        self.unexplained_idle_s = 0.0
        if idle:
            self._charge_serial_lines(idle)
        calls = sum(it.count for site, it in self.sites.items() if site.kind in _SYNCHRONIZING)
        #: How often the average rank has synchronized with others.
        self.steps = calls / max(1, len(self.ranks))

    def moved_bytes(self, name: str) -> int:
        """Return the bytes of an array that have moved between nodes."""
        return sum(it.moved_bytes for it in self.arrays[name].values())

    def _charge_serial_lines(self, idle: SiteCost) -> None:
        """Divide the time of idle ranks among the lines that rank 0 has run meanwhile."""
        whole_s, self.unexplained_idle_s = sum(it.seconds for it in self.serial), idle.seconds
        for it in self.serial:
            if it.file:
                site = Site(it.file, it.line, "idle", "")
                self.sites[site] = SiteCost(site, it.text, idle.seconds * it.seconds / whole_s, idle.parts)
                self.unexplained_idle_s -= self.sites[site].seconds

    def _add(self, recording: Recording) -> None:
        for array in recording.arrays:
            self.arrays[array.name][recording.node] = array
        by_rank = defaultdict(list)
        for total in recording.totals:
            if total.seconds > 0:
                by_rank[total.rank].append(total)
        for rank in recording.ranks:
            times = self.ranks[recording.node, rank.rank] = no_time()
            for total in by_rank[rank.rank]:
                times[ACTIVITY_OF[recording.sites[total.site].kind]] += total.seconds
            sampled_s, times["computing"] = times["computing"], 0.0
            waited_s = sum(times.values())
            scales = dict.fromkeys(ACTIVITIES, _scale(waited_s, rank.seconds))
            times.update({activity: times[activity] * scale for activity, scale in scales.items()})
            times["computing"] = max(0.0, rank.seconds - waited_s)
            scales["computing"] = _scale(sampled_s, times["computing"])
            for total in by_rank[rank.rank]:
                site = recording.sites[total.site]
                cost = self.sites.setdefault(site, SiteCost(site))
                cost.text = cost.text or recording.texts[total.site]
                cost.seconds += total.seconds * scales[ACTIVITY_OF[site.kind]]
                cost.parts.append((recording, total))


def _scale(seconds: float, most: float) -> float:
    return most / seconds if seconds > most else 1.0
