"""Sends the accesses that the shim has sampled (``races/sampler.c``) to the race check.

A thread empties the shim's log regularly, adds source lines, and passes the checker's suspects back.
"""

import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
from msgspec.structs import replace

from dsm._native import check, ffi, lib, stack_lines
from dsm.base.types import RegionInfo
from dsm.errors import DSMError
from dsm.profiling.frames import is_library, program_frame
from dsm.protocol.races.segments import ACCESS
from dsm.protocol.wire.races import (
    MAX_PATH_LENGTH,
    AccessBatch,
    Line,
    RaceReport,
    SegmentPart,
    SyncPoint,
)
from dsm.system.processes import proc
from dsm.system.processes.signal_mask import block_signals
from dsm.worker.compat import source_lines
from dsm.worker.runtime.session import ManagerSession

_PERIOD_S = 0.02
#: A batch has at most this many accesses and parts, so that it fits into a datagram.
_BATCH_ACCESSES, _BATCH_PARTS = 2048, 64
_WORKER_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_LOOPS_PACKAGE = _WORKER_PACKAGE + "loops" + os.sep
#: The closing message lists these accesses as not checked.
_GAPS = {
    lib.DSM_GAP_SINGLE_STEP: "any but the first read and write of each page, because single steps need "
    "x86-64 and a program that does not handle SIGTRAP",
    lib.DSM_GAP_KINDS: "reads, and writes within a node, because the kernel does not tell them apart",
    lib.DSM_GAP_SITES: "the accesses of some lines, because the program has too many",
    lib.DSM_GAP_STAMPS: "accesses on different hosts after a barrier that failed or ran in another thread",
}
_UNKNOWN_FRAMES = "reads, and writes within a node, because dsm does not know this Python's frames"
_TOO_LARGE = "some samples, because they did not fit into a message"


class AccessSampler:
    """The sampler of a rank's main process."""

    def __init__(self, session: ManagerSession, rank: int, node: int) -> None:
        self._session = session
        self._log = ffi.new("struct dsm_access_log *")
        #: The sampled regions, by number.
        self._regions: dict[int, RegionInfo] = {}
        #: Site -> its line, and whether dsm itself accesses memory there.
        self._sites: dict[int, tuple[Line, bool]] = {lib.DSM_UNKNOWN_SITE: (("", 0), False)}
        self._stopping = threading.Event()
        self._pid = os.getpid()
        #: Regions that were closed.  The log may still have accesses to them.
        self._closed: list[int] = []
        self._is_sampling = source_lines.knows_frames()
        self._limits = set() if self._is_sampling else {_UNKNOWN_FRAMES}
        if self._is_sampling:
            check(lib.dsm_sampler_start(), "start the race check")
        process = int.from_bytes(os.urandom(7))
        self._empty = AccessBatch(rank, node, process, _clock_identity(), limits=list(self._limits))
        session.post(self._empty)  # the checker must know of this process before it passes a barrier
        self._thread = threading.Thread(target=self._run, name="dsm-sampler", daemon=True)
        self._thread.start()

    def add_region(self, info: RegionInfo) -> None:
        """Sample a region that was just mapped, unless its users need no barriers or locks."""
        options = info.options
        if self._is_sampling and options.use == "array" and options.consistency != "bounded":
            self._regions[info.region] = replace(info, options=replace(options, fill=b""))
            lib.dsm_region_sample(info.region)

    def remove_region(self, number: int) -> None:
        """Forget a region that was closed."""
        self._closed.append(number)

    def stop(self, timeout_s: float | None) -> None:
        """Send the last accesses."""
        if os.getpid() == self._pid and not self._stopping.is_set():
            self._stopping.set()
            if self._thread is not threading.current_thread() and not sys.is_finalizing():
                self._thread.join(timeout_s)
            lib.dsm_sampler_stop()

    def _run(self) -> None:
        block_signals()
        is_last = False
        while not is_last and not self._session.lost:
            is_last = self._stopping.wait(_PERIOD_S)
            closed = len(self._closed)
            for batch in self._batches() if self._is_sampling else ():
                self._send(batch)
            for _ in range(closed):
                self._regions.pop(self._closed.pop(0), None)

    def _send(self, batch: AccessBatch) -> None:
        try:
            suspects = self._session.call(batch, RaceReport)[0].suspects
        except DSMError:  # if the manager has exited instead, no later batch arrives
            self._limits.add(_TOO_LARGE)
        else:
            lib.dsm_sampler_suspect([(it.address, it.stride, it.end) for it in suspects], len(suspects))

    def _batches(self) -> Iterator[AccessBatch]:
        """Empty the log.  Yield at least one batch, because its answer has the suspects."""
        parts: list[SegmentPart] = []
        size = 0
        for part in self._parts():
            if len(parts) == _BATCH_PARTS or size + len(part.accesses) > _BATCH_ACCESSES * ACCESS.itemsize:
                yield self._batch(parts)
                parts, size = [], 0
            parts.append(part)
            size += len(part.accesses)
        yield self._batch(parts)

    def _parts(self) -> Iterator[SegmentPart]:
        log, first = self._log, 0
        count = lib.dsm_sampler_take(log)
        self._limits.update(text for gap, text in _GAPS.items() if log.gaps & gap)
        accesses = np.frombuffer(ffi.buffer(log.accesses), ACCESS, log.access_count)
        is_kept = np.isin(
            accesses["site"], [it for it in set(accesses["site"].tolist()) if not self._site(it)[1]]
        )
        for segment in log.segments[0:count]:
            kept = accesses[first : segment.end][is_kept[first : segment.end]]
            points = self._point(segment.acquire), self._point(segment.release)
            for at in range(0, len(kept) or 1, _BATCH_ACCESSES):
                yield SegmentPart(segment.number, *points, kept[at : at + _BATCH_ACCESSES].tobytes())
            first = segment.end

    def _batch(self, parts: list[SegmentPart]) -> AccessBatch:
        accesses = np.frombuffer(b"".join(it.accesses for it in parts), ACCESS)
        lines = {it: self._site(it)[0] for it in set(accesses["site"].tolist())}
        regions = {it: self._regions[it] for it in set(accesses["region"].tolist())}
        return replace(self._empty, parts=parts, lines=lines, regions=regions, limits=list(self._limits))

    def _point(self, point: Any) -> SyncPoint:
        line = None if point.site == lib.DSM_NO_SITE else self._site(point.site)[0]
        return SyncPoint(None if point.stamp == lib.DSM_NO_STAMP else point.stamp, point.time, line)

    def _site(self, number: int) -> tuple[Line, bool]:
        if number not in self._sites:
            sample = lib.dsm_site_stack(number)
            frames = stack_lines(ffi.buffer(sample.stack)[: 4 * sample.words])
            file, line = program_frame(frames)
            if file.startswith("<frozen "):  # a rank that serves `Node.parallel` has no line of the program
                file, line = "", 0
            self._sites[number] = (file[-MAX_PATH_LENGTH:], line), _is_own_access(frames)
        return self._sites[number]


def _is_own_access(frames: list[Line]) -> bool:
    """Calls such as `Node.from_array` and `Node.load` order their accesses in their own ways."""
    for file, _ in frames:
        if file.startswith(_WORKER_PACKAGE):
            return not file.startswith(_LOOPS_PACKAGE)
        if not is_library(file):
            break
    return False


def _clock_identity() -> str:
    """Processes have the same monotonic clock if they share a kernel and a time namespace."""
    try:
        return f"{proc.host_identity()} {os.readlink('/proc/self/ns/time')}"
    except OSError:
        return proc.host_identity()
