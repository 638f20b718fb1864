"""Mutants of the race check."""

from __future__ import annotations

from dsm.protocol.coherence.fence import Fence
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.coherence.rows.serving import RowServer
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.release.node import TimedNode
from simulator.release.races import CheckedNode

mutant, remote_mutant = Mutants(), Mutants()

# -- rule 75: record each change in its own interval -------------------------------------------------------


@mutant(75, breaks=CheckedNode.acquire_memory)
def write_recorded_after_acquire(acquire_memory, node, ticket, time, has_released):
    """A write gets the vector time of a later acquire."""
    acquire_memory(node, ticket, time, True)


@mutant(75, breaks=(CheckedNode, "awaits_unlocks"))
def write_joins_earlier_unlock(awaits_unlocks):
    """A thread continues after an unlock, so its next writes become part of that release."""
    return False


# -- rule 65: publish an interval after checkers get its changes -------------------------------------------


class ShortCuts(AlwaysFaults):
    """One link holds its messages back for most of each round."""

    def plan(self, cluster):
        if len(cluster.nodes) > 2:
            link = cluster.network.link(*self.random.sample(range(len(cluster.nodes)), 2))
            cluster.world.after(self.random.randrange(self.span), lambda _: setattr(link, "cut", True))
            cluster.world.after(20 * self.span, link.repair)


@mutant(65, breaks=Fence.await_checkers, faults=ShortCuts)
def checker_not_awaited(await_checkers, fence, is_waiting):
    """A release ends while its changes are in flight, so later writes can overtake them."""


@remote_mutant(65, breaks=Fence.note_changes)
def interval_not_closed(note_changes, fence):
    """A release with recorded changes does not advance the node's vector time."""


# -- rule 8: one vector time per synchronization object ---------------------------------------------------


@mutant(8, breaks=TimedNode.join_time)
def stale_time(join_time, node, number, timestamp):
    """A release does not join its time into that of the object."""


@mutant(8, breaks=TimedNode.join_time)
def time_replaced(join_time, node, number, timestamp):
    """A release replaces the time of the object."""
    node.times._times.pop(number, None)
    join_time(node, number, timestamp)


# -- remote access ---------------------------------------------------------------------------------------


@remote_mutant(72, breaks=RowServer._permitted)
def copies_ignored(permitted, server, region, batch, pages):
    """A node serves rows of a page that other nodes have copied."""
    return region.owned(pages)


@remote_mutant(75, breaks=RowService._record)
def remote_store_unrecorded(record, service, batch):
    """A node does not record the rows that it has stored remotely."""
