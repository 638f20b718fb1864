"""Mutants of the switch from the single-writer to the multiple-writer protocol."""

from __future__ import annotations

from dsm.protocol.coherence.adaptive import AdaptiveBulks, AdaptiveRegion, AdaptiveRequester
from dsm.protocol.coherence.messages import SwitchStep
from dsm.protocol.coherence.sequential.bulk import BulkRequests
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.switch import RegionSwitch, SwitchSequencer
from simulator.mutants import Mutants
from simulator.mutants.release import HomeCrashes, Pinned
from simulator.release.adaptive import BusyShape, Racing
from simulator.world import SlowPages

mutant = Mutants()
BUSY = {"shape": BusyShape, "style": Racing}

# -- rule 71: drain a region before handing over its directory ----------------------------------------------


@mutant(71, breaks=AdaptiveRequester.post)
def requests_while_frozen(post, requester, *arguments):
    """A frozen region keeps sending requests."""
    Requester.post(requester, *arguments)


@mutant(71, breaks=RegionSwitch._drain, timing=SlowPages, **BUSY)
def answers_not_awaited(drain, switch):
    """A node finishes FREEZE while its requests are unanswered."""
    return True


@mutant(71, breaks=RegionSwitch._hand_over, faults=HomeCrashes, **BUSY)
def busy_directory_reported(hand_over, switch):
    """A directory reports its entries during a transaction or a search."""
    directory = switch.old.directory
    busy, directory.busy = directory.busy, {}
    finished = hand_over(switch)
    directory.busy = busy
    return finished


# -- rule 72: convert after the homes know their copysets ---------------------------------------------------


@mutant(72, breaks=RegionSwitch._hand_over, **BUSY)
def reports_not_awaited(hand_over, switch):
    """A directory finishes HAND_OVER before its reports have arrived."""
    return hand_over(switch) or switch.old.is_handed_over


@mutant(72, breaks=RegionSwitch._set_homes)
def readers_forgotten(set_homes, switch, new):
    """A new home starts with empty copysets."""
    set_homes(switch, new)
    new.table.copysets.words[:] = 0


# -- rule 73: resume after all nodes have converted ---------------------------------------------------------


@mutant(73, breaks=SwitchSequencer._take, **BUSY)
def resumed_before_others_convert(take, sequencer, region, step):
    """Each node resumes as soon as it has converted."""
    take(sequencer, region, SwitchStep.RESUME if step is SwitchStep.CONVERT else step)


# -- rule 74: reported entries are final --------------------------------------------------------------------


@mutant(74, breaks=AdaptiveRegion.node_lost, faults=HomeCrashes, **BUSY)
def owner_replaced_after_report(node_lost, region, node):
    """A directory searches for a new owner after it has reported the old one."""
    SequentialRegion.node_lost(region, node)
    region.engine.resume_later(region)


@mutant(74, breaks=RegionSwitch._set_homes, faults=HomeCrashes, **BUSY)
def lost_page_unclaimed(set_homes, switch, new):
    """A lost page counts as untouched after the switch."""
    switch._groups = [group for group in switch._groups if group.holders]
    set_homes(switch, new)


# -- rule 75: pin only under the multiple-writer protocol ---------------------------------------------------


@mutant(75, breaks=AdaptiveBulks._advance, style=Pinned)
def pinned_before_switch(advance, bulks, bulk):
    """A pin of present pages is granted before the switch."""
    BulkRequests._advance(bulks, bulk)


@pinned_before_switch.also(RegionSwitch._move_waits)
def _keep_pins(move_waits, switch, new):
    new.pins = switch.old.pins
    move_waits(switch, new)
