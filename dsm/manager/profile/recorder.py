"""Empties the wait logs of a node's workers into one `Recording`."""

import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from dsm._native import ControlBlock, ffi, lib
from dsm.base.limits import MAX_WORKERS_PER_NODE
from dsm.manager.peers.messaging import ClusterView
from dsm.manager.profile.sites import MAX_SITES, SiteTable
from dsm.manager.profile.targets import Targets
from dsm.manager.profile.timeline import BINS, Timelines
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire.monitoring.profile import ACTIVITY_OF, RankRecording, Recording, SerialLine
from dsm.system.processes import proc


@dataclass
class _Recorded:
    """A worker, and the readings at which its log was last emptied."""

    pid: int
    rank: RankRecording
    directory: str
    time_ns: int
    runnable_ns: int
    evicted_bytes: int


class Recorder:
    """One recording.  `count_evicted` returns how many bytes the memory limit has displaced so far."""

    def __init__(
        self, control_block: ControlBlock, targets: Targets, count_evicted: Callable[[], int]
    ) -> None:
        self._control_block = control_block
        self._targets = targets
        self._count_evicted = count_evicted
        self._ended = time.monotonic_ns()
        self._epoch_s = time.time() - self._ended / 1e9
        self._timelines = Timelines(self._ended)
        self.sites = SiteTable(targets)
        self._log = ffi.new("struct dsm_wait_log *")
        self._has_had_peers = False
        self.has_sections = False
        self.ranks: dict[int, RankRecording] = {}
        self.workers: dict[int, _Recorded] = {}
        self._serial: dict[tuple[str, int], SerialLine] = {}

    @property
    def age_s(self) -> float:
        """The time since the recording began."""
        return (time.monotonic_ns() - self._timelines.origin) / 1e9

    def add(self, session: WorkerSession) -> None:
        """Start recording a worker, unless that has begun."""
        if session.worker in self.workers or not self._take_log(session.worker, is_last=False):
            return
        if not self.workers:
            self._targets.take_traffic(drops_unclaimed=True)
        rank = session.rank if session.rank in self.ranks or len(self.ranks) < MAX_WORKERS_PER_NODE else -1
        directory = "/"
        with contextlib.suppress(OSError):
            directory = os.readlink(f"/proc/{session.pid}/cwd")
        self.workers[session.worker] = _Recorded(
            session.pid,
            self.ranks.setdefault(rank, RankRecording(rank, began=time.time(), program=session.program)),
            directory,
            time.monotonic_ns(),
            proc.runnable_ns(session.pid),
            self._count_evicted(),
        )

    def remove(self, worker: int) -> None:
        """Stop recording a worker, if it is being recorded."""
        if worker in self.workers:
            self._drain(worker, is_last=True)
            del self.workers[worker]
            self.sites.add_traffic()

    def add_serial(self, worker: int, lines: Iterable[SerialLine]) -> None:
        """Add the seconds of a recorded worker's serial lines."""
        for it in lines if worker in self.workers else ():
            if known := self._serial.get((it.file, it.line)):
                self._serial[it.file, it.line] = replace(known, seconds=known.seconds + it.seconds)
            elif len(self._serial) < MAX_SITES:
                self._serial[it.file, it.line] = it

    def drain(self, next_s: float = 0.0) -> None:
        """Empty all logs, and make room in them for the next `next_s` seconds."""
        self._timelines.extend_to(time.monotonic_ns() + int(next_s * 1e9))
        for worker in self.workers:
            self._drain(worker, is_last=False)
        if self.workers:
            self.sites.add_traffic()

    def _take_log(self, worker: int, is_last: bool) -> bool:
        timelines = self._timelines
        timelines.extend_to(time.monotonic_ns())
        options = (0, 0, 0) if is_last else (timelines.origin, timelines.bin_ns, timelines.long_ns)
        return bool(lib.dsm_log_drain(self._control_block.native, worker, [options], self._log))

    def _drain(self, worker: int, is_last: bool) -> None:
        if not self._take_log(worker, is_last):
            return
        it, log, sites = self.workers[worker], self._log, self.sites
        now, evicted, runnable = time.monotonic_ns(), self._count_evicted(), proc.runnable_ns(it.pid)
        rank, is_evicting = it.rank, evicted > it.evicted_bytes
        numbers = [
            sites.add(log.sites[i], log.keys[i], rank.rank, it.directory, is_evicting, self._epoch_s)
            for i in range(log.site_count)
        ]
        self._timelines.add_presence(rank.rank, it.time_ns, now)
        if numbers:
            self._add_to_timelines(rank.rank, numbers)
        rank.seconds += (now - it.time_ns) / 1e9
        rank.runnable_s += max(0, runnable - it.runnable_ns) / 1e9
        if (step := self._control_block.step(worker)) is not None:
            rank.step = step
        site = sites.by_key.get(log.round_site) if log.round.key else None
        rank.unfinished = None if site is None else (site, sites.round(log.round))
        it.time_ns, it.runnable_ns, it.evicted_bytes = now, runnable, evicted
        self._ended = now

    def _add_to_timelines(self, rank: int, numbers: list[int]) -> None:
        log, by_activity = self._log, dict.fromkeys(ACTIVITY_OF.values(), 0)
        for i, number in enumerate(numbers):
            by_activity[ACTIVITY_OF[self.sites.sites[number].kind]] += log.sites[i].totals.ns
        evicted_share = by_activity["memory"] / max(1, by_activity["memory"] + by_activity["pages"])
        idle_share = by_activity["idle"] / max(1, by_activity["idle"] + by_activity["barriers"])
        bins = np.frombuffer(ffi.buffer(log.timeline), np.int64).reshape(BINS, -1)
        self._timelines.add_bins(rank, bins, log.options.bin_ns, evicted_share, idle_share)
        waits = np.frombuffer(ffi.buffer(log.waits), np.int64).reshape(-1, 3)[: log.wait_count]
        waits[:, 0] = np.take(numbers, waits[:, 0], mode="clip")
        self._timelines.add_waits(rank, waits)

    def recording(self, members: ClusterView, has_timelines: bool) -> Recording:
        """Return what the logs have contained so far."""
        sites, timelines = self.sites, self._timelines
        self._has_had_peers |= len(members.nodes) > 1
        ranks = [
            replace(it, timeline=timelines.shares(it.rank, self._ended) if has_timelines else b"")
            for it in self.ranks.values()
        ]
        return Recording(
            members.node,
            socket.gethostname(),
            self._epoch_s + timelines.origin / 1e9,
            self._epoch_s + self._ended / 1e9,
            ranks,
            sites.sites,
            sites.texts,
            sites.totals(),
            list(sites.arrays.values()),
            timelines.bin_ns / 1e9,
            timelines.waits() if has_timelines else [],
            not self._has_had_peers,
            self.has_sections,
            list(self._serial.values()),
        )
