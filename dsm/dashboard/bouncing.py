"""Finds the pages that bounce between nodes, without searching the page tables.

Sampled faults nominate pages and provide their source lines.  Later questions fetch the exact fault
counts of these pages from all nodes.  A page bounces while its count keeps growing on at least two nodes.
"""

import linecache
import os
from collections import Counter, deque
from collections.abc import Mapping

from dsm.dashboard.model import BouncingPage, SourceLine
from dsm.protocol.wire.monitoring.observation import MAX_TRACKED, NodeActivity

#: Rates cover this many observations.
_WINDOW = 6
_MAX_LINES = 8
_MAX_TEXT = 200


class _Suspect:
    def __init__(self) -> None:
        #: The latest observations: their time, and the page's faults so far by node.
        self.counts: deque[tuple[float, dict[int, int]]] = deque(maxlen=_WINDOW)
        #: (file, line, write) -> the nodes that faulted there.  The most recent line is last.
        self.lines: dict[tuple[str, int, bool], set[int]] = {}

    def rates(self) -> dict[int, float]:
        """Return the faults per second of each node that has faulted again."""
        if len(self.counts) < 2:
            return {}
        (began, before), (ended, after) = self.counts[0], self.counts[-1]
        # A node's first read and first write do not count as bounces.
        grown = {node: count - before.get(node, count) for node, count in after.items() if count > 2}
        return {node: count / (ended - began) for node, count in grown.items() if count > 0}


class BounceFinder:
    """Tracks the pages that are most likely to bounce."""

    def __init__(self) -> None:
        #: By (region, page), in the order of `NodeActivity.faults` in the next answers.
        self.tracked: dict[tuple[int, int], _Suspect] = {}

    def update(self, parts: Mapping[int, NodeActivity], now: float) -> list[BouncingPage]:
        """Take the answers to a question about `tracked`; return the bouncing pages, the worst first."""
        for index, suspect in enumerate(self.tracked.values()):
            suspect.counts.append((now, {node: part.faults[index] for node, part in parts.items()}))
        rates = {key: found for key, it in self.tracked.items() if len(found := it.rates()) > 1}
        worst = sorted(rates, key=lambda key: -sum(rates[key].values()))[: MAX_TRACKED // 2]
        undecided = [key for key, it in self.tracked.items() if len(it.counts) < _WINDOW]
        sampled = Counter((it.region, it.page) for part in parts.values() for it in part.samples)
        kept = list(dict.fromkeys([*worst, *undecided, *(key for key, _ in sampled.most_common())]))
        self.tracked = {key: self.tracked.get(key) or _Suspect() for key in kept[:MAX_TRACKED]}
        self._note_lines(parts)
        return [
            BouncingPage(*key, sorted(rates[key]), sum(rates[key].values()), self._lines(key))
            for key in worst
        ]

    def _note_lines(self, parts: Mapping[int, NodeActivity]) -> None:
        for node, part in parts.items():
            for sample in set(part.samples):
                suspect = self.tracked.get((sample.region, sample.page))
                if suspect and sample.file:
                    lines, place = suspect.lines, (sample.file, sample.line, sample.write)
                    lines[place] = lines.pop(place, set()) | {node}
                    if len(lines) > _MAX_LINES:
                        del lines[next(iter(lines))]

    def _lines(self, key: tuple[int, int]) -> list[SourceLine]:
        return [
            SourceLine(file, line, _source_text(file, line), write, sorted(nodes))
            for (file, line, write), nodes in sorted(self.tracked[key].lines.items())
        ]


def _source_text(file: str, line: int) -> str:
    is_source = file in linecache.cache or (file.endswith(".py") and os.path.isfile(file))
    return linecache.getline(file, line).strip()[:_MAX_TEXT] if is_source else ""
