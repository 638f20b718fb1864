"""Adds up the sites of wait logs by source line and rank, in bounded memory."""

import linecache
import os
from collections import Counter, defaultdict
from typing import Any

from msgspec.structs import replace

from dsm._native import ffi, lib
from dsm.base.fast_paths import by_cost
from dsm.manager.profile.source import program_line
from dsm.manager.profile.targets import Targets
from dsm.protocol.wire.monitoring.profile import (
    WAIT_KINDS,
    ArrayRecording,
    SampledPage,
    SampledRound,
    Site,
    SiteTotal,
)
from dsm.system.files.source_text import source_text

#: From half of either limit, new sites lose their target.  At the limit, they also lose their line.
MAX_SITES, MAX_TOTALS = 1024, 8192
#: A line with more targets than this leaves room for later lines.
_MAX_LINE_TARGETS = 32
#: Beyond this many arrays, omit those that have traffic but no waits.
_MAX_IDLE_ARRAYS = 256
_MAX_KEYS = 1 << 16
#: About this many totals of barriers, and as many of accesses, include their samples.
_SAMPLED_TOTALS = 256
#: An access needs this share of the costliest one's time for that.
_SAMPLED_SHARE = 0.01
#: A site's period begins after at most this share of its waits.
_START_UP_SHARE = 0.25


class _Period:
    """The time during which a site waits.  It omits the first waits, because compiling often follows them."""

    def __init__(self) -> None:
        #: Possible beginnings, each with the site's nanoseconds until then.  These grow geometrically.
        self._marks: list[tuple[int, int]] = []
        self._ended = 0

    def extend(self, began: int, ended: int, earlier_ns: int, total_ns: int) -> None:
        """Add the waits between two times, which have raised the site's total."""
        if not self._marks or earlier_ns > (1 + _START_UP_SHARE) * self._marks[-1][1]:
            self._marks.append((began, earlier_ns))
        while len(self._marks) > 1 and self._marks[1][1] <= _START_UP_SHARE * total_ns:
            del self._marks[0]
        self._ended = max(self._ended, ended)

    def seconds(self, total_ns: int) -> float:
        """Return its length, as if the omitted waits had been as frequent as the others."""
        if not self._marks:
            return 0.0
        began, omitted_ns = self._marks[0]
        return (self._ended - began) / 1e9 * total_ns / max(1, total_ns - omitted_ns)


class SiteTable:
    """The sites of one node."""

    def __init__(self, targets: Targets) -> None:
        self._targets = targets
        self.sites: list[Site] = []
        self.texts: list[str] = []
        self.arrays: dict[str, ArrayRecording] = {}
        self._numbers: dict[Site, int] = {}
        self._line_targets: Counter[tuple[str, int]] = Counter()
        #: The numbers of sites by their keys in the wait logs, which sampled rounds refer to.
        self.by_key: dict[int, int] = {}
        #: (site, rank) -> ``struct dsm_totals``.
        self._totals: dict[tuple[int, int], Any] = {}
        self._periods: dict[tuple[int, int], _Period] = defaultdict(_Period)
        linecache.clearcache()  # the program may have been edited since the last job

    def add(self, logged: Any, key: int, rank: int, directory: str, is_evicting: bool, epoch_s: float) -> int:
        """Add a ``struct dsm_site``, and return its number.

        `directory` is the worker's working directory, and `epoch_s` is the Unix time of monotonic time 0.
        """
        kind, totals = WAIT_KINDS[logged.kind], ffi.addressof(logged.totals)
        array = None
        if kind in ("access", "transfer"):
            array = self._targets.array(logged.object)
            target = array.name if array else ""
        else:
            target = self._targets.object_name(logged.object)
        if is_evicting and kind == "access" and 2 * lib.dsm_totals_hot_ns(totals) < totals.ns:
            kind = "eviction"
        line = program_line(ffi.buffer(logged.source.stack)[: 4 * logged.source.words])
        if kind == "barrier" and self._targets.starts_calls(logged.object):
            kind, line = ("idle", ("", 0)) if rank else ("call", line)
        number = self._find(Site(*line, kind, target), rank, directory)
        known = self._totals[number, rank]
        if logged.began:
            self._periods[number, rank].extend(logged.began, logged.ended, known.ns, known.ns + totals.ns)
        lib.dsm_totals_add(known, totals)
        if array and self.sites[number].target:
            self._add_usage(array, number, logged, epoch_s)
        if len(self.by_key) >= _MAX_KEYS:
            self.by_key.clear()
        self.by_key[key] = number
        return number

    def _find(self, site: Site, rank: int, directory: str) -> int:
        fullness = max(len(self.sites) / MAX_SITES, len(self._totals) / MAX_TOTALS)
        is_crowded = (
            site not in self._numbers and self._line_targets[site.file, site.line] >= _MAX_LINE_TARGETS
        )
        if (fullness >= 0.5 or is_crowded) and (self._numbers.get(site), rank) not in self._totals:
            site = replace(site, target="")
        if fullness >= 1 and (self._numbers.get(site), rank) not in self._totals:
            site = Site("", 0, site.kind, "")
        number = self._numbers.setdefault(site, len(self.sites))
        if number == len(self.sites):
            self.sites.append(site)
            self.texts.append(source_text(os.path.join(directory, site.file), site.line))
            self._line_targets[site.file, site.line] += 1
        if (number, rank) not in self._totals:
            self._totals[number, rank] = ffi.new("struct dsm_totals *")
        return number

    def add_traffic(self) -> None:
        """Add the bytes that have moved since the last call to their arrays."""
        for number, nbytes in self._targets.take_traffic():
            array = self._targets.array(number)
            if array and (array.name in self.arrays or len(self.arrays) < _MAX_IDLE_ARRAYS):
                self._known(array).moved_bytes += nbytes

    def _known(self, array: ArrayRecording) -> ArrayRecording:
        known = self.arrays.setdefault(array.name, array)
        if known.pages != array.pages:  # the program has reused the name
            known = self.arrays[array.name] = replace(array, moved_bytes=known.moved_bytes)
        return known

    def _add_usage(self, array: ArrayRecording, number: int, logged: Any, epoch_s: float) -> None:
        known = self._known(array)
        known.obstacles = by_cost(known.obstacles + array.obstacles)
        written = ffi.buffer(logged.written)[:]
        known.read = _union(known.read, ffi.buffer(logged.read)[:])
        known.written = _union(known.written, written)
        known.write_faults = _union(known.write_faults, ffi.buffer(logged.write_faults)[:])
        if logged.written_at and known.initializer is None:
            known.written_at, known.initializer = epoch_s + logged.written_at / 1e9, number
        if known.initializer == number:
            known.initialized = _union(known.initialized, written)

    def totals(self) -> list[SiteTotal]:
        """Return the totals, the costliest sites first."""
        cost: Counter[int] = Counter()
        for (number, _), totals in self._totals.items():
            cost[number] += totals.ns
        keys = sorted(self._totals, key=lambda key: (-cost[key[0]], key))
        barriers = [number for number, _ in keys if self.sites[number].kind == "barrier"]
        accesses = [number for number, _ in keys if self.sites[number].kind == "access"]
        accesses = [it for it in accesses if cost[it] >= _SAMPLED_SHARE * cost[accesses[0]]]
        sampled = {*barriers[:_SAMPLED_TOTALS], *accesses[:_SAMPLED_TOTALS]}
        return [self._total(number, rank, number in sampled) for number, rank in keys]

    def _total(self, number: int, rank: int, has_samples: bool) -> SiteTotal:
        it = self._totals[number, rank]
        parts = it.write_ns, it.indexed_ns, it.jump_ns, it.backward_ns, lib.dsm_totals_hot_ns(it)
        total = SiteTotal(number, rank, it.ns / 1e9, it.count, *(ns / 1e9 for ns in parts))
        total.moved_bytes, total.active_s = it.bytes, self._periods[number, rank].seconds(it.ns)
        if has_samples and self.sites[number].kind == "barrier":
            total.rounds = [self.round(each) for each in it.rounds if each.key]
        elif has_samples:
            pages = {each.key: each for each in (*it.hot_pages, *it.pages) if each.key}
            total.pages = [
                SampledPage(
                    key,
                    each.ns / 1e9,
                    each.faults,
                    each.writes,
                    each.first_written,
                    each.last_written,
                    each.first_writes,
                    each.first_read,
                )
                for key, each in pages.items()
            ]
        return total

    def forget_rounds(self) -> None:
        """Start new samples of the barriers' rounds."""
        for totals in self._totals.values():
            ffi.buffer(totals.rounds)[:] = bytes(ffi.sizeof(totals.rounds))

    def round(self, logged: Any) -> SampledRound:
        """Convert a ``struct dsm_round_sample``."""
        blocker = self.by_key.get(logged.blocker)
        return SampledRound(logged.key, logged.ns / 1e9, logged.blocked_ns / 1e9, blocker)


def _union(some: bytes, others: bytes) -> bytes:
    return (int.from_bytes(some, "little") | int.from_bytes(others, "little")).to_bytes(len(others), "little")
