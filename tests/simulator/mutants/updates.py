"""Mutants of the update protocol.  Most replace text in its C code, which is then compiled."""

from __future__ import annotations

from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.updates import barrier
from simulator.updates.program import (
    CheckedChurn,
    Churn,
    ChurningRounds,
    PrivatePages,
    RacingChurn,
    Relay,
    Rounds,
)

mutant = Mutants()


def _add(rule, name, about, *change, **conditions):
    mutant.in_c(name, about, (rule,), *change, folder="updates", **conditions)


# fmt: off
_add(4, "whole-block-sent", "A diff contains bytes that have not changed",
     "changes.bytes == DSM_BLOCK", "true")
_add(59, "markers-not-awaited", "The owner sends a page while another writer's change is on its way to it",
     "&& is_empty(&missing)", "", style=Churn)
_add(59, "sent-without-receivers", "A release does not wait until the directory has named the subscribers",
     "DSM_IS_WRITER)) return false;", "DSM_IS_WRITER)) {}")
_add(60, "frame-sent-instead-of-twin", "A new subscriber gets a change that is undone before its release",
     "twin->bytes + offset % page_bytes(region)", "region->frames + offset", style=Churn)
_add(60, "sent-before-revocation", "The owner sends a page without a twin while a worker can write to it",
     "!is_settled(updates, it->run)", "false", style=PrivatePages)
_add(60, "twin-ended-before-revocation", "A twin ends while a worker can still write to its page",
     "updates->host.is_revoked(twin->region, twin->page, 1, DSM_READ)", "true", style=PrivatePages)
_add(61, "departure-overtakes-join", "The directory lets an owner leave before a new subscriber has the page",
     "if (overlaps(join->run, run)) return true;", "")
_add(61, "joining-node-becomes-owner", "After a death, a node that has no copy yet becomes the owner",
     "exclude_joining(updates, &part, &holders);", "", faults=AlwaysFaults, style=Churn)
_add(61, "page-not-reset", "Copies keep the different parts of a dead writer's release",
     "if (may_differ) reset(", "if (false) reset(", faults=AlwaysFaults, style=Churn)
_add(61, "joined-during-reset", "A node gets one version of a page, and another one survives the reset",
     "if (run.region->copies[page].is_resetting) return true;", "", faults=AlwaysFaults, style=Churn)
_add(61, "reset-not-awaited", "A thread acquires before its node has heard which pages are reset",
     "!is_empty(&updates->recovery.awaited) ||", "", faults=AlwaysFaults, style=Churn)
_add(61, "recovered-before-the-news", "A directory answers before it has heard of the death",
     "if (updates->host.is_uninformed(updates)) return false;", "", faults=AlwaysFaults, style=Churn)
_add(61, "orphan-stays-writable", "Copies that may differ stay writable after their directory has died",
     "(!may_differ && same_nodes(&receivers, &survivors))", "true", faults=AlwaysFaults, style=Churn)
_add(62, "left-with-twin", "A node unsubscribes before it has sent its changes",
     "if (copy->twin || (copy->flags", "if ((copy->flags")
_add(60, "changed-twin-ended", "A node that unsubscribes ends a twin without comparing it",
     "if (dsm_differs(copy->twin)) {", "if (false) {")
_add(62, "left-before-acknowledgement", "A writer unsubscribes while its changes are in flight",
     "&& !is_page_released(updates, copy)", "&& false", style=Churn)
_add(62, "left-while-mapped", "A node unsubscribes while a worker can still read its copy",
     "|| !updates->host.is_revoked(run.region, page, 1, DSM_NONE)", "")
_add(63, "early-change-dropped", "A change that overtakes its page is lost",
     "&& !is_included", "&& false", style=Churn)
_add(63, "early-change-acknowledged", "A change is acknowledged before its page has arrived",
     "|| peer->early", "", style=Relay)
_add(63, "early-change-repeated", "A change of an earlier round replaces a later one in the arriving page",
     "precedes(it->round, data->request)", "false", style=ChurningRounds)
_add(63, "owners-change-repeated", "The owner's old change replaces its later store to the private page",
     "it->sender == owner", "false", style=PrivatePages)
_add(63, "owners-later-change-dropped", "The owner's change is dropped if it overtakes the page",
     "&& it->stamp <= stamp_of(data->value, owner)", "", style=ChurningRounds)
_add(69, "never-behind", "A node acts on messages from the next step before it has this step's updates",
     "!is_empty(&updates->round.acknowledged)", "false", style=Rounds)
_add(69, "served-while-behind", "A node that lacks a round's updates handles other nodes' messages",
     "if (!dsm_is_behind(updates)) return false;", "return false;", style=ChurningRounds)
_add(69, "page-sent-while-behind", "An owner that lacks a round's updates sends a page as if it had them",
     "if (dsm_is_behind(updates)) return progress;", "", style=ChurningRounds)
_add(70, "counted-update-unconfirmed", "A release relies on a round that has not ended",
     "release->receivers = release->unconfirmed;", "", style=Rounds)
_add(70, "cancelled-round-not-drained", "After a recall, a node does not wait for the round's updates",
     "awaited = updates->round.acknowledged", "awaited = (nodes_t){0}", style=Rounds)
_add(70, "dead-sender-ignored", "A node passes a round without the updates of a sender that has died",
     "!needs_dead_node(updates, node)", "true", faults=AlwaysFaults, style=ChurningRounds)
_add(71, "racing-changes-unordered", "Changes of one byte take effect in their order of arrival",
     "? later : NULL", "? NULL : NULL", style=RacingChurn)
_add(71, "timestamps-not-sent", "A new subscriber does not learn which bytes have recent timestamps",
     "dsm_send_changes(updates, transfer->node, run, transfer->time);", "", style=RacingChurn)
_add(71, "change-in-flight-overlooked", "A node that joins again cannot reject an old change",
     "? settled_time(updates)", "? updates->time", style=RacingChurn)
_add(75, "private-page-without-twin", "A checked page is writable without a twin once it is private",
     "tracks_changes(region) && !copy->twin ? SHARED : EXCLUSIVE", "EXCLUSIVE", style=CheckedChurn)
_add(75, "twin-of-private-page-ended", "The last subscriber of a checked page drops its unreleased changes",
     "copy->twin && !tracks_changes(region)", "copy->twin", style=CheckedChurn)
_add(75, "overwritten-change-forgotten", "An update overwrites an unreleased change without a trace",
     "if (twin && region->is_checked)", "if (false)", style=CheckedChurn)
# fmt: on


@mutant(70, breaks=barrier.Barrier.on_closed, style=Rounds)
def closing_not_reported(on_closed, home, loan):
    """The home ignores BRANCH_CLOSED, although the node's resubmission must wait for the recall."""
