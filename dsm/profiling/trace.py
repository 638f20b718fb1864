"""Renders trace.json in the Trace Event format, which Perfetto opens.

Each rank is a process, because counters belong to processes.  Its longest waits are slices.  The slices
of a track must nest, so waits that overlap go to additional tracks.  Times are in microseconds.
"""

import itertools
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from dsm.profiling.encoding import encode, first_within
from dsm.profiling.timelines import AlignedTimelines, align
from dsm.protocol.wire.monitoring.profile import ACTIVITIES, ACTIVITY_OF, Recording

_Event = dict[str, Any]
_MAX_COUNTER_EVENTS = 12_000
_MAX_SLICE_BYTES = 1_500_000
#: Limits the time for joining pieces, most of which would not fit into the file.
_MAX_PIECES = 40_000
#: Rounding can move the end of a wait past the start of the next one, or just before it.
_ROUNDING_US = 2
#: After a piece of this length, a waiting thread briefly returns to Python.
_FULL_PIECE_US, _MAX_PAUSE_US = 99_000, 5_000


def render_trace(recordings: Sequence[Recording]) -> bytes:
    """Return the contents of trace.json.  Time 0 is the start of the earliest recording."""
    timelines = align(recordings, _MAX_COUNTER_EVENTS)
    hosts = {it.node: it.host for it in recordings}
    pids = {key: pid for pid, key in enumerate(timelines.percentages, 1)}  # Perfetto reserves 0
    events: list[_Event] = []
    for (rank, node), pid in pids.items():
        name = f"rank {rank}" if rank >= 0 else "other ranks"
        events.append(_metadata("process_name", pid, pid, name=f"{name} on {hosts[node]} (node {node})"))
        events.append(_metadata("process_sort_index", pid, pid, sort_index=pid))
        events += _counters(timelines, (rank, node), pid)
    slices = list(first_within(_MAX_SLICE_BYTES, _slices(recordings, pids, timelines.began)))
    events += _place_on_tracks(slices, itertools.count(len(pids) + 1))
    return encode({"traceEvents": events, "displayTimeUnit": "ms"}).encode()


def _metadata(kind: str, pid: int, tid: int, **args: object) -> _Event:
    return {"ph": "M", "name": kind, "pid": pid, "tid": tid, "args": args}


def _counters(timelines: AlignedTimelines, key: tuple[int, int], pid: int) -> Iterator[_Event]:
    """Yield an event for each change of a rank's percentages.  They drop to zero at the end."""
    percentages = timelines.percentages[key]
    is_used = percentages.max(axis=0) > 0
    names = list(itertools.compress(ACTIVITIES, is_used))
    previous: list[int] = []
    for index, values in enumerate([*percentages[:, is_used].tolist(), [0] * len(names)]):
        if values != previous:
            args = dict(zip(names, values, strict=True))
            yield {
                "ph": "C",
                "name": "%",
                "pid": pid,
                "ts": round(index * timelines.bin_s * 1e6),
                "args": args,
            }
        previous = values


def _whole_waits(recording: Recording, max_pieces: int) -> Iterator[tuple[int, int, int, int]]:
    """Join the consecutive pieces of long waits.  Yield the duration, start, site and rank of each wait."""
    longest = sorted(recording.waits, key=lambda it: it[3])[-max_pieces:]
    for (site, rank), pieces in itertools.groupby(sorted(longest), lambda it: it[:2]):
        #: The start and end of each wait, and the latest time at which another piece can continue it.
        waits: list[list[int]] = []
        unfinished: list[list[int]] = []
        for _, _, after_s, seconds in pieces:
            start, end = round(after_s * 1e6), round((after_s + seconds) * 1e6)
            deadline = end + (_MAX_PAUSE_US if end - start >= _FULL_PIECE_US else _ROUNDING_US)
            unfinished = [it for it in unfinished if it[2] >= start]
            if continued := next((it for it in unfinished if it[1] <= start + _ROUNDING_US), None):
                continued[1:] = end, deadline
            else:
                waits.append([start, end, deadline])
                unfinished.append(waits[-1])
        yield from ((end - start, start, site, rank) for start, end, _ in waits)


def _slices(
    recordings: Sequence[Recording], pids: Mapping[tuple[int, int], int], began: float
) -> Iterator[_Event]:
    """Yield the waits of all nodes, the longest first."""
    waits = [(wait, it) for it in recordings for wait in _whole_waits(it, _MAX_PIECES // len(recordings))]
    for (duration, start, index, rank), recording in sorted(waits, key=lambda it: -it[0][0]):
        if pid := pids.get((rank, recording.node)):
            site = recording.sites[index]
            place = site.file and f"at {os.path.basename(site.file)}:{site.line}"
            args = {
                "file": site.file,
                "line": site.line,
                "source": recording.texts[index],
                "target": site.target,
            }
            yield {
                "ph": "X",
                "name": " ".join(filter(None, (site.kind, site.target, place))),
                "cat": ACTIVITY_OF[site.kind],
                "pid": pid,
                "ts": max(0, start + round((recording.began - began) * 1e6)),
                "dur": duration,
                "args": {name: value for name, value in args.items() if value},
            }


def _place_on_tracks(slices: list[_Event], unused_tids: Iterator[int]) -> Iterator[_Event]:
    """Put each slice on the first track of its rank that is free, and name the tracks."""
    ends: dict[int, dict[int, int]] = defaultdict(dict)
    for event in sorted(slices, key=lambda it: it["ts"]):
        pid, start, end = event["pid"], event["ts"], event["ts"] + event["dur"]
        tracks = ends[pid]
        tid = next((tid for tid, free in tracks.items() if free <= min(end, start + _ROUNDING_US)), None)
        if tid is None:
            tid = next(unused_tids) if tracks else pid
            yield _metadata("thread_name", pid, tid, name="concurrent waits" if tracks else "longest waits")
        start, tracks[tid] = max(start, tracks.get(tid, 0)), end
        yield event | {"tid": tid, "ts": start, "dur": end - start}
