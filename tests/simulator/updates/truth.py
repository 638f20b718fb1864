"""Checks every valid copy against the released stores, whether or not a thread loads from it."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from simulator.world import Violation


@dataclass(slots=True)
class _Byte:
    #: None after a race, until some copy shows which store has won.
    value: int | None
    #: Node -> the time of its latest store, until it has released that.
    unreleased: dict[int, int]


class Truth:
    """Hears of all stores and releases of a cluster.  `nodes` are its living nodes, by number."""

    def __init__(self, nodes, has_races):
        self._nodes, self._has_races = nodes, has_races
        #: The number of stores so far.
        self.time = 0
        #: (region, page) -> offset -> what is known about that byte.
        self._pages = defaultdict(dict)
        #: Round of the barrier -> node -> the time of its arrival.
        self._arrivals = defaultdict(dict)
        #: Node -> the latest round that it has passed.
        self._passed = {}

    def stored(self, node, page, step):
        """Record a store.  Longer ones are left to the comparison of all copies in the end."""
        if step.count > 1:
            return
        self.time += 1
        known = self._pages[step.region, page]
        earlier = known[step.offset].unreleased if self._has_races and step.offset in known else {}
        unreleased = earlier | {node: self.time}
        known[step.offset] = _Byte(step.value if len(unreleased) == 1 else None, unreleased)

    def released(self, node, time):
        """Check that all copies have the stores that a node made until `time`."""
        for known in self._pages.values():
            for byte in known.values():
                if byte.unreleased.get(node, time + 1) <= time:
                    del byte.unreleased[node]
        for each in self._nodes.values():
            self.check(each)

    def arrived(self, node, round):
        self._arrivals[round][node] = self.time

    def passed(self, node, round):
        """Check a node whose thread leaves the barrier."""
        self._passed[node.number] = round
        self._check_copies(node)

    def _may_lag(self, node):
        """Return whether a node is in a round that has ended.  It is behind as soon as it hears of that."""
        if not node.updates.status.is_in_round:
            return False
        latest = max(it.updates.latest_round[0] for it in self._nodes.values())
        return node.updates.is_behind or node.updates.latest_round[0] < latest

    def check(self, node):
        """Check that a node's copies have the released stores, and those before the rounds it has passed."""
        if not self._may_lag(node):
            self._check_copies(node)

    def check_recovered(self, node):
        """Check that a node may write only to pages whose copies agree about the stores of its dead peers."""
        for (region, page), known in self._pages.items():
            if not node.has_copy(region, page) or node.may_differ(region, page):
                continue
            others = [
                it for it in self._nodes.values() if it.has_copy(region, page) and not self._may_lag(it)
            ]
            for offset, byte in known.items():
                values = {it.number: it.memory[region].frames[offset] for it in others}
                is_orphan = byte.unreleased and node.engine.dead.issuperset(byte.unreleased)
                if is_orphan and len(set(values.values())) > 1:
                    raise Violation(f"node {node.number} has recovered, but {region, offset} is {values}")

    def _check_copies(self, node):
        arrivals = self._arrivals[self._passed.get(node.number)]
        for (region, page), known in self._pages.items():
            if not node.has_copy(region, page):
                continue
            frames = node.memory[region].frames.data
            for offset, byte in known.items():
                if byte.value == frames[offset]:
                    continue
                if any(time > arrivals.get(writer, 0) for writer, time in byte.unreleased.items()):
                    continue
                if byte.value is not None:
                    raise Violation(
                        f"node {node.number} has {frames[offset]} instead of {byte.value} at {region, offset}"
                    )
                byte.value = frames[offset]
