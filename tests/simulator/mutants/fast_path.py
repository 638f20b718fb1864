"""Deliberate bugs in the hand-over between the engine and the fast path, and in the data that C works on."""

from __future__ import annotations

from random import Random

from dsm.manager.pages.handover import Handover, Reservations, message_of
from dsm.manager.pages.predictor import Predictor
from dsm.protocol.coherence.messages import Flag, Kind
from dsm.protocol.coherence.sequential.region import SequentialRegion
from simulator.failures import AlwaysFaults
from simulator.fast_path import FastNode
from simulator.mutants import Mutants
from simulator.program import Style
from simulator.world import Timing

mutant = Mutants()
plans_mutant = Mutants()


@mutant(40, breaks=Handover.adopt_requests)
def request_not_adopted(adopt_requests, handover, now):
    """The engine never learns of C's requests and waiting threads."""


@mutant(40, breaks=Handover.adopt_transactions)
def transaction_not_adopted(adopt_transactions, handover):
    """The engine never learns of C's transactions."""


@mutant(40, breaks=Handover.adopt_revocations)
def revocation_not_adopted(adopt_revocations, handover):
    """The engine never learns of the revocations that C has started."""


@mutant(40, breaks=Handover.adopt_inbox)
def inbox_not_adopted(adopt_inbox, handover):
    """The engine never learns of the messages that are waiting in C."""


@mutant(41, breaks=SequentialRegion.busy_ranges)
def transaction_not_reserved(busy_ranges, region):
    """C serves a page that is in a transaction of the engine."""
    return {(each.page, each.count) for each in region.holder.pending}


@mutant(42, breaks=Reservations.reserve_pins)
def pin_not_reserved(reserve_pins, reservations):
    """C revokes pinned pages."""


@mutant(42, breaks=Reservations.has_range_calls)
def unfinished_pin_ignored(has_range_calls, reservations):
    """C revokes the pages that an unfinished pin has already collected."""
    return False


@mutant(43, breaks=Handover.reserve_held)
def hold_not_reserved(reserve_held, handover, now):
    """C revokes a page before the thread that the engine has woken has used it."""


@mutant(43, breaks=Handover.adopt_holds)
def hold_not_adopted(adopt_holds, handover, now):
    """The engine revokes a page before the thread that C has woken has used it."""


@mutant(44, breaks=Handover.exclude_dead, faults=AlwaysFaults)
def dead_node_asked(exclude_dead, handover):
    """C sends requests to a dead node."""


@mutant(45, breaks=Handover.continue_numbers)
def request_number_reused(continue_numbers, handover):
    """The engine reuses the request numbers of C."""
    handover.engine.last_token = handover.native.last_token


class FastLinks(Timing):
    """Several transactions fit into one hold time."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.step_high = 300
        self.link_low = self.link_high = self.page_high = 500


class HotPages(Style):
    """Threads only read and write a few pages, so the engine rarely has a reason to run."""

    def __init__(self, random: Random, pages: int) -> None:
        super().__init__(random, pages)
        self.weights, self.write_chance, self.hot_chance, self.think = (1, 0, 0, 0, 0, 0), 0.9, 1, 10_000


@plans_mutant(64, breaks=FastNode.finish_pass, timing=FastLinks, style=HotPages)
def revocation_overtakes(finish_pass, node):
    """In C, the waiting revocations for writers overtake those for read-ahead."""
    inbox = node.native.inbox
    places = [at for at in range(node.native.inbox_count) if inbox[at].kind in (Kind.FETCH, Kind.INVALIDATE)]
    messages = sorted((message_of(inbox[at]) for at in places), key=lambda it: it.flags & Flag.SPECULATIVE)
    for at, message in zip(places, messages, strict=True):
        inbox[at] = [getattr(message, name) for name in message.__struct_fields__]
    finish_pass(node)


@plans_mutant(66, breaks=Predictor.__init__)
def deferred_forever(init, predictor, *arguments):
    """A node keeps its relayed runs until it synchronizes, however long that takes."""
    init(predictor, *arguments)
    predictor.native.patience_ns = 1 << 45


@plans_mutant(68, breaks=Predictor.stop)
def announcement_outlives_hand_over(stop, predictor):
    """Threads keep waiting for announced pages while the engine has the pages."""
