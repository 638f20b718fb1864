"""Mutants of tree barriers."""

from __future__ import annotations

from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.manager.sync.tree_barriers import TreeBarriers
from dsm.protocol.sync.barrier import BarrierState
from dsm.protocol.wire.calls import arrival_of, arrival_word
from simulator.mutants import Mutants

mutant = Mutants()


@mutant(49, breaks=Ordering.release_now)
def arrived_before_release(release_now, ordering, then):
    """A node reports its arrival without a memory release."""
    then()


@mutant(49, breaks=TreeBarriers._advance)
def time_of_child_dropped(advance, barriers, local_barrier, arrived):
    """A node passes on only its own vector time."""
    advance(barriers, local_barrier, barriers._ordering.time)


@mutant(49, breaks=TreeBarriers._proceed)
def woken_before_acquire(proceed, barriers, local_barrier, target):
    """Threads leave a round without a memory acquire."""
    proceed(barriers, local_barrier, ())


@mutant(49, breaks=Sync._resubmit)
def resubmitted_before_release(resubmit, sync, call, is_released):
    """A resubmitted call skips the memory release."""
    resubmit(sync, call, True)


@mutant(50, breaks=TreeBarriers.close_all)
def loan_survives_departure(close_all, barriers):
    """A death does not end the loan."""


@mutant(50, breaks=TreeBarriers._take)
def early_arrival_dropped(take, barriers, number, message):
    """An ARRIVE that overtakes the branch is lost."""
    return message.loan > barriers._loans.get(number, 0) or take(barriers, number, message)


@mutant(51, breaks=BarrierState._lent_index)
def counted_twice(lent_index, state, node, round, position):
    """A thread whose round is complete also counts in the next one."""


@mutant(51, breaks=TreeBarriers.admit)
def reset_before_resubmissions(admit, barriers, op, number, b, execute):
    """A reset does not wait for the threads on other nodes."""
    barriers.recall(number)
    execute()


@mutant(51, breaks=BarrierState._reset_after)
def reset_missed(reset_after, state, arrival):
    """A thread that was waiting on a stopped node during a reset keeps waiting."""


@mutant(51, breaks=BarrierState._wait)
def waiting_time_ignored(wait, state, caller, a, b):
    """A resubmitted thread counts as having just arrived."""
    kind, _, round, position = arrival_of(b)
    return wait(state, caller, a, arrival_word(kind, 0, round, position) if b > kind else b)


@mutant(51, breaks=BarrierState.end_loan)
def values_of_last_round_lost(end_loan, state, rounds, indices, values, keeps_streak):
    """A resubmitted thread whose round is complete gets no values."""
    end_loan(state, rounds, indices, b"", keeps_streak)
