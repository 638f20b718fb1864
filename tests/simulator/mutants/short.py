"""Deliberate bugs in the hand-over between the engine and the short path."""

from __future__ import annotations

from dsm.coherence.release.requester import ReleaseRequester
from dsm.coherence.requester import Requester
from dsm.coherence.sequential import SequentialRegion
from dsm.manager.handover import Handover, Reservations
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants

mutant = Mutants()
release_mutant = Mutants()


@mutant(49, breaks=Handover.adopt_requests)
def request_not_adopted(adopt_requests, handover):
    """The engine never learns of the requests that C has started to serve."""


@mutant(49, breaks=Handover.replay)
def log_read_backwards(replay, handover, records):
    """The engine reads the newest record first."""
    return replay(handover, reversed(list(records)))


@release_mutant(49, breaks=ReleaseRequester.note_installed)
def copy_not_noted(note_installed, requester, *arguments):
    """The engine does not learn that the home lists this node for a page that C has fetched."""
    Requester.note_installed(requester, *arguments)


@mutant(50, breaks=SequentialRegion.busy_ranges)
def transaction_not_reserved(busy_ranges, region):
    """C serves a page that is in a transaction of the engine."""
    return {(each.page, each.count) for each in region.holder.pending}


@mutant(51, breaks=Reservations.reserve_pins)
def pin_not_reserved(reserve_pins, reservations):
    """C revokes pinned pages."""


@mutant(51, breaks=Reservations.has_range_calls)
def unfinished_pin_ignored(has_range_calls, reservations):
    """C revokes the pages that an unfinished pin has already collected."""
    return False


@mutant(52, breaks=Handover.reserve_held)
def hold_not_reserved(reserve_held, handover):
    """C revokes a page before the thread that asked for it has used it."""


@mutant(53, breaks=Handover.exclude_dead, faults=AlwaysFaults)
def dead_node_asked(exclude_dead, handover):
    """C sends requests to a dead node."""


@mutant(54, breaks=Handover.continue_numbers)
def request_number_reused(continue_numbers, handover):
    """The engine reuses the request numbers of C."""
    handover.engine.last_token = handover.native.last_token
