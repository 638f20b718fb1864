"""Turns the nodes' cumulative recordings into recordings of the last few seconds."""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from dsm.protocol.wire.monitoring.profile import RankRecording, Recording, SampledRound, SiteTotal

WINDOW_S = 10.0
#: Limits the history.  With a very short interval, the window is therefore shorter.
_MAX_STATES = 64
#: The fields that accumulate.
_SUMS = {
    RankRecording: ("seconds", "runnable_s"),
    SiteTotal: ("seconds", "count", "write_s", "indexed_s", "jump_s", "backward_s", "hot_s", "moved_bytes"),
}


class RecordingWindow:
    """Subtracts from each recording the newest one of its node that is at least `WINDOW_S` old."""

    def __init__(self) -> None:
        #: For each node, earlier states of its current recording and when they arrived, the oldest first.
        self._histories: dict[int, deque[tuple[float, Recording]]] = {}

    def update(self, recordings: Iterable[Recording], now: float) -> list[Recording]:
        """Return the recent part of each recording, except for new ones and those without a running rank."""
        recent, known, self._histories = [], self._histories, {}
        for latest in recordings:
            history = deque(it for it in known.get(latest.node, ()) if it[1].began == latest.began)
            while len(history) > 1 and (history[1][0] <= now - WINDOW_S or len(history) >= _MAX_STATES):
                history.popleft()
            if history:
                recent.append(_difference([*(it for _, it in history), latest]))
            history.append((now, latest))
            self._histories[latest.node] = history
        return [it for it in recent if it.ranks]


def _difference(states: Sequence[Recording]) -> Recording:
    """Return what was recorded between the first and the last state."""
    earlier, latest = states[0], states[-1]
    old_ranks = {it.rank: it for it in earlier.ranks}
    old_totals = {(it.site, it.rank): it for it in earlier.totals}
    ranks = [rest for it in latest.ranks if (rest := _subtract(it, old_ranks.get(it.rank))).seconds]
    totals = (_subtract(it, old_totals.get((it.site, it.rank))) for it in latest.totals)
    rounds = _new_rounds(states)
    recent = [
        replace(it, rounds=[*rounds[it.site, it.rank].values()] or it.rounds) for it in totals if it.seconds
    ]
    old_bytes = {it.name: it.moved_bytes for it in earlier.arrays}
    arrays = [replace(it, moved_bytes=it.moved_bytes - old_bytes.get(it.name, 0)) for it in latest.arrays]
    old_s = {(it.file, it.line): it.seconds for it in earlier.serial}
    serial = [replace(it, seconds=it.seconds - old_s.get((it.file, it.line), 0)) for it in latest.serial]
    return replace(latest, began=earlier.ended, ranks=ranks, totals=recent, arrays=arrays, serial=serial)


def _new_rounds(states: Sequence[Recording]) -> dict[tuple[int, int], dict[int, SampledRound]]:
    """Return the rounds sampled after the first state.  Older ones may blame a rank that has caught up."""
    old = {(it.rank, each.key) for it in states[0].totals for each in it.rounds}
    rounds: dict[tuple[int, int], dict[int, SampledRound]] = defaultdict(dict)
    for state in states[1:]:
        for it in state.totals:
            rounds[it.site, it.rank] |= {
                each.key: each for each in it.rounds if (it.rank, each.key) not in old
            }
    return rounds


def _subtract[Sums: (RankRecording, SiteTotal)](latest: Sums, earlier: Sums | None) -> Sums:
    if earlier is None:
        return latest
    # An estimate such as `hot_s` can shrink.
    rest = {name: max(0, getattr(latest, name) - getattr(earlier, name)) for name in _SUMS[type(latest)]}
    if isinstance(latest, SiteTotal) and latest.seconds:  # its sample of pages covers the whole recording
        share = rest["seconds"] / latest.seconds
        rest["pages"] = [replace(it, seconds=share * it.seconds) for it in latest.pages]
    return replace(latest, **rest)
