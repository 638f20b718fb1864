"""Deliberate bugs in the manager's wait, and in the predictor."""

from __future__ import annotations

from random import Random

from dsm.protocol.coherence.prefetch.predictor import Predictor
from simulator.fast_path import FastNode
from simulator.mutants import Mutants
from simulator.program import Style
from simulator.world import Timing

mutant = Mutants()
plans_mutant = Mutants()


@mutant(40, breaks=FastNode.catch_up)
def effect_overtakes(catch_up, node):
    """C revokes access although Python has yet to perform earlier effects."""
    return True


mutant.in_c(
    "hold-ignored", "A page is revoked before the woken thread has used it", (42,),
    "|| dsm_is_held(protocol, request)", "",
)  # fmt: skip


class FastLinks(Timing):
    """Several transactions fit into one hold time."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.step_high = 300
        self.link_low = self.link_high = self.page_high = 500


class HotPages(Style):
    """Threads only read and write a few pages."""

    def __init__(self, random: Random, pages: int) -> None:
        super().__init__(random, pages)
        self.weights, self.write_chance, self.hot_chance, self.think = (1, 0, 0, 0, 0, 0), 0.9, 1, 10_000


plans_mutant.in_c(
    "revocation-overtakes", "The waiting revocations for writers overtake those for read-ahead", (64,),
    "if (request->flags & SPECULATIVE) shorten_read_ahead(region, request);",
    r"""\g<0>
    EACH(it, protocol->inbox)
      if (request->flags & SPECULATIVE && takes_all(it) && overlap(it, request)) return false;
    if (takes_all(request)) position = 0;""",
    timing=FastLinks, style=HotPages,
)  # fmt: skip


@plans_mutant(66, breaks=Predictor.__init__)
def deferred_forever(init, predictor, *arguments):
    """A node keeps its relayed runs until it synchronizes, however long that takes."""
    init(predictor, *arguments)
    predictor.native.patience_ns = 1 << 45


@plans_mutant(68, breaks=Predictor.stop)
def announcement_outlives_wait(stop, predictor):
    """Threads keep waiting for announced pages after the wait has returned."""
