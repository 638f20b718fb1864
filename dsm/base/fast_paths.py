"""Which fast paths are off for a region on one node, and why.

Each region has one set of *obstacles*.  The manager derives from it the paths that C must not take, and
reports the same set to ``dsm status``, the dashboard and the profile.
"""

from collections.abc import Iterable
from enum import IntFlag
from functools import reduce
from operator import or_
from typing import Literal, NamedTuple

from dsm.base.text import join_words
from dsm.base.types import RegionOptions


class FastPath(IntFlag):
    """The paths that C checks have the same bits in ``enum dsm_fast_path`` (``shim.h``)."""

    #: A scan's window may cross the end of a chunk.
    LONG_WINDOWS = 1
    #: C moves runs of pages, and prefetches those that a step needs.
    PLANS = 2
    #: A fancy index fetches its pages together.
    ANNOUNCEMENTS = 4
    #: Read-ahead also guesses rows and chunks, and opens the sections that it needs.
    READ_AHEAD = 8
    HUGE_PAGES = 16
    #: Other nodes access scattered rows in place.
    REMOTE_ACCESS = 32
    #: C may use the frames of closed sections.
    CLOSED_SECTIONS = 64
    #: C serves the node's locks, semaphores and atomics.  Only for reports; `Ordering.is_unused` decides.
    SYNCHRONIZATION = 128
    #: C serves faults and requests for pages.  Only for reports.
    FAULTS = 256


_NAMES = {
    FastPath.FAULTS: "faults in C",
    FastPath.PLANS: "plans",
    FastPath.ANNOUNCEMENTS: "announcements",
    FastPath.READ_AHEAD: "full read-ahead",
    FastPath.LONG_WINDOWS: "long windows",
    FastPath.HUGE_PAGES: "huge pages",
    FastPath.REMOTE_ACCESS: "remote access",
    FastPath.CLOSED_SECTIONS: "bulk transfers in C",
    FastPath.SYNCHRONIZATION: "locks and atomics in C",
}
_PREFETCHING = FastPath.PLANS | FastPath.ANNOUNCEMENTS
_READ_AHEAD = FastPath.READ_AHEAD | FastPath.LONG_WINDOWS

type Obstacle = Literal[
    "disabled", "replicas", "bounded", "release replicas", "checked", "evicting", "spilled",
    "shed", "large fill", "oversized", "small limit", "loaded", "registered",
]  # fmt: skip


class _Effect(NamedTuple):
    off: FastPath
    reason: str


#: The costliest obstacles come first.
_EFFECTS: dict[Obstacle, _Effect] = {
    "disabled": _Effect(FastPath.FAULTS | _PREFETCHING | FastPath.SYNCHRONIZATION, "DSM_FAST_PATH is off"),
    "replicas": _Effect(
        _PREFETCHING | FastPath.REMOTE_ACCESS | FastPath.SYNCHRONIZATION,
        "it has replicas",
    ),
    "bounded": _Effect(_PREFETCHING | FastPath.REMOTE_ACCESS, "its copies expire"),
    "release replicas": _Effect(FastPath.REMOTE_ACCESS | FastPath.SYNCHRONIZATION, "it has replicas"),
    "checked": _Effect(FastPath.SYNCHRONIZATION, "it is checked for races"),
    "evicting": _Effect(
        FastPath.ANNOUNCEMENTS | _READ_AHEAD | FastPath.HUGE_PAGES,
        "the node is evicting its pages",
    ),
    "spilled": _Effect(
        FastPath.HUGE_PAGES | FastPath.REMOTE_ACCESS | FastPath.CLOSED_SECTIONS,
        "some of its pages are on disk",
    ),
    "shed": _Effect(FastPath.CLOSED_SECTIONS, "some of its pages must be read from its file again"),
    "large fill": _Effect(_READ_AHEAD, "it has a nonzero fill and exceeds the memory limit"),
    "oversized": _Effect(FastPath.LONG_WINDOWS, "it exceeds a memory limit that is below 1 GiB"),
    "small limit": _Effect(FastPath.HUGE_PAGES, "the memory limit is below 1 GiB"),
    "loaded": _Effect(FastPath.HUGE_PAGES, "it was loaded from a file"),
    "registered": _Effect(FastPath.HUGE_PAGES, "it is registered with a device"),
}


def obstacles_of(options: RegionOptions) -> set[Obstacle]:
    """Return the obstacles that follow from a region's options."""
    if options.replicas:
        return {"release replicas" if options.consistency == "release" else "replicas"}
    return {"bounded"} if options.consistency == "bounded" else set()


def paths_off(obstacles: Iterable[Obstacle]) -> FastPath:
    """Return the fast paths that any of these obstacles turns off."""
    return reduce(or_, (_EFFECTS[it].off for it in obstacles), FastPath(0))


def by_cost(obstacles: Iterable[Obstacle]) -> tuple[Obstacle, ...]:
    """Return distinct obstacles, the costliest first."""
    present = set(obstacles)
    return tuple(it for it in _EFFECTS if it in present)


def explain(obstacle: Obstacle, known: Iterable[Obstacle] = ()) -> str:
    """Return a text such as ``no huge pages, because it was loaded from a file``.

    It leaves out the paths that `known` obstacles turn off too, and is empty if no others remain.
    """
    effect = _EFFECTS[obstacle]
    off = effect.off & ~paths_off(known)
    names = [name for path, name in _NAMES.items() if path in off]
    return f"no {join_words(names, 'or')}, because {effect.reason}" if names else ""


def prevents_prefetching(obstacle: Obstacle) -> bool:
    """Return whether an obstacle turns off plans or announcements."""
    return bool(_EFFECTS[obstacle].off & _PREFETCHING)
