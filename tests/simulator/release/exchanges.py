"""Programs in which pairs of nodes keep writing to the same pages, so that they exchange diffs."""

from __future__ import annotations

from dataclasses import replace

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from simulator.release.cluster import RELEASE_PARTS, ReleaseShape
from simulator.release.program import Cell, Plan, ReleaseStyle
from simulator.release.truth import PAGE_BYTES

_PHASES = 16


class Partners(ReleaseShape):
    """Two to four nodes and a few pages in one block."""

    @classmethod
    def draw(cls, random):
        nodes = random.choice((2, 3, 3, 3, 4))
        shape = cls(nodes, random.choice((1, 1, 2)) if nodes < 4 else 1, 1, steps=5 * _PHASES)
        home = random.choice(("first-touch", 0, 0, 1, nodes - 1))
        options = RegionOptions(nbytes=random.choice((2, 3, 6)) * 4096, home=home, consistency="release")
        shape.regions.append(RegionInfo(1, options, ADDRESS_LOW + (1 << 36), tuple(range(nodes))))
        return shape


class PairedPlan(Plan):
    """In most phases, a page is used by the same one or two threads.  Now and then, another visits it."""

    def _divide(self, region, page):
        random = self.random
        first, second = self.threads[0], self.threads[len(self.threads) // 3 or -1]
        regulars = random.choice(([first, second], [first, second], [first], [second]))
        visits = random.choice((0, 0.03, 0.1))
        for offset in range(0, PAGE_BYTES, 4):
            cell = Cell(region, page, offset, 4, "phase")
            for _ in range(self.phases):
                cell.phases.append(random.choice(self.threads if random.random() < visits else regulars))
            if random.random() < 0.06:
                cell.rule, cell.owner = "lock", random.choice(self.locks)
            # With a third node, a racing write can hide a released one (docs/heuristics.md).
            elif len(self.threads) == 2 and random.random() < 0.2:
                cell.rule = "racy"
            self.cells.append(cell)


class Neighbours(ReleaseStyle):
    """Many short phases of a `PairedPlan`."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.weights = (random.choice((0, 1, 3)), 0, 10, 0, 0)
        style.calls = random.choice(((0, 0, 0, 0), (0, 0, 0, 0.02), (0.01, 0.05, 0, 0.01), (0, 0, 0, 0.06)))
        style.barriers, style.write_chance = True, 0.6
        return style

    def plan(self, random, regions, threads, locks, flags, phases):
        return PairedPlan(random, self, regions, threads, locks, [], _PHASES)


EXCHANGING = dict(shape=Partners, style=Neighbours)
EXCHANGE_PARTS = replace(RELEASE_PARTS, **EXCHANGING)
