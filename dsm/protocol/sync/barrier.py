"""Reusable barriers, at which a fixed number of parties wait for each other.

As with `threading.Barrier`, a party that stops waiting (timeout, interruption, death of its worker) breaks
the barrier, because the round can no longer complete.  The other parties get BROKEN with the cause, whether
they are already waiting or arrive later.  BARRIER_ABORT breaks the barrier on purpose.  BARRIER_RESET makes
it usable again; threads that are waiting at that moment get BROKEN.

*Members.* A worker becomes a member of a barrier when it first arrives.  The death of a member breaks the
barrier even between rounds, because the other parties would otherwise wait for it.  A member that leaves
normally breaks the barrier only if it is waiting there.  When the last member has departed, the barrier is
reset.

*Recovery.* Unlike `threading.Barrier`, a broken barrier resets itself once all parties know about the break.
A thread knows about the break once it has caused it or received BROKEN or CANCELLED, and each thread is
counted only once.  The parties can then start a new round, because no party is still expecting the old one to
complete.  Dead threads do not count.  So if a party is gone for good, the barrier stays broken and the
remaining parties do not wait forever.  It recovers when a replacement arrives or a thread resets it.

*Ranks.* If the parties are the ranks of the job (as an operand of BARRIER_WAIT indicates), the home knows
which parties to expect.  While a rank has no process, every thread that is waiting or arrives gets BROKEN,
even after a reset.  The barrier is reset when the last missing rank has a process again.  For such barriers,
this rule replaces the one about members that die between rounds.

*Loans.* While a barrier is lent (`dsm.manager.sync.tree_barriers`), its state here shows no round in
progress.  After a recall, the threads that were waiting on their nodes arrive here late, and report how long
they have waited.

*Values.* A party can bring a value.  A round's first reply to each node carries all its values.

*Replicas.* With replicas, a barrier whose parties are all ranks continues without the ranks of dead nodes.
All parties of a round get the same list of absent ranks.  A departed worker breaks such a barrier only once
its node has outlived it, because the whole host may be failing.
"""

from collections.abc import Mapping
from typing import ClassVar

from msgspec.structs import replace

from dsm.base.limits import BARRIER_STREAK, MAX_TREE_PARTIES
from dsm.base.types import JOB_BARRIER, SyncObject
from dsm.errors import InternalError, Status
from dsm.protocol.sync.queue import Departure, Owner, Waiter, WaitQueue
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import ABSENCES_SHIFT, HAS_VALUES, Cause, Op, Parties, arrival_of, cause_word


class ValueWaiter(Waiter, frozen=True):
    """A party that has brought a value."""

    value: bytes


class BarrierState(SyncState):
    """One barrier; `SyncObject.value` is the number of its parties.

    Parameters
    ----------
    info
        The barrier.
    missing
        Ranks of the job that have no process, and the node on which each one ran.
    """

    SAVED: ClassVar = {
        "_members": set[tuple[int, int]],
        "_is_broken": bool,
        "_cause": int,
        "_informed": set[tuple[int, Owner]],
        "_is_of_ranks": bool,
        "_has_other_parties": bool,
        "doubts": dict[tuple[int, int], int],
        "_absences": list[tuple[int, ...]],
        "_lent_rounds": int,
        "_lent_indices": dict[int, tuple[int, ...]],
        "_lent_values": bytes,
    }
    WAITER = Waiter | ValueWaiter

    def __init__(self, info: SyncObject, missing: Mapping[int, int]) -> None:
        if info.value < 1:
            raise InternalError(f"barrier {info.name!r} cannot have {info.value} parties")
        #: Always fewer waiters than parties; empty while the barrier is broken or a rank is missing.
        self._waiting: WaitQueue[Waiter] = WaitQueue()
        super().__init__(
            info,
            {
                Op.BARRIER_WAIT: self._wait,
                Op.BARRIER_RESET: self._reset,
                Op.BARRIER_ABORT: self._abort,
                Op.BARRIER_ABSENT: self._absent,
            },
            self._waiting,
        )
        self._parties = info.value
        #: Live workers (node, worker) that have arrived at least once.
        self._members: set[tuple[int, int]] = set()
        self._is_broken = False
        #: Why the barrier last broke.
        self._cause = 0
        #: Live threads (node, owner) that know about the break; empty unless the barrier is broken.
        self._informed: set[tuple[int, Owner]] = set()
        self._is_of_ranks = False
        self._missing = missing
        #: Ranks that died with their nodes; None without replicas.
        self._lost: tuple[int, ...] | None = None
        #: True once a party has arrived that does not stand for a rank.
        self._has_other_parties = False
        #: Departed (node, worker) -> why the barrier will break if the node outlives the worker.
        self.doubts: dict[tuple[int, int], int] = {}
        #: The distinct lists of ranks that were absent from completed rounds.
        self._absences: list[tuple[int, ...]] = [()]
        #: How many rounds the last loan completed, and the arrival indices on each node in the last of them.
        self._lent_rounds = 0
        self._lent_indices: dict[int, tuple[int, ...]] = {}
        self._lent_values = b""
        # The rest matters only without replicas, so it is not saved.
        #: (node, worker) -> the `Parties` of its latest call.
        self._kinds: dict[tuple[int, int], int] = {}
        #: The (node, worker) of each party of the last round, and how many rounds in a row they have met.
        self._regulars: list[tuple[int, int]] = []
        self._streak = 0
        #: The time and the cause of the last reset.
        self._last_reset: tuple[int, int] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the barrier is between rounds, and neither broken nor about to break."""
        return not (self._waiting or self._is_broken or self.doubts)

    @property
    def _counts_living(self) -> bool:
        return self._lost is not None and (self._is_of_ranks or not self._has_other_parties)

    @property
    def _excused(self) -> tuple[int, ...]:
        return self._lost if self._lost and self._counts_living else ()

    # -- operations --------------------------------------------------------------------------------------

    def _wait(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Once all parties have arrived, reply OK with the caller's arrival index; on a break, reply BROKEN.

        `b` is a value of `Parties`, or an `arrival_word`.
        """
        b, waited, round, position = arrival_of(b)
        if b > max(Parties):
            return [self.reply(caller, Status.USAGE)]
        if (index := self._lent_index(caller.node, round, position)) is not None:
            return _with_values([self.reply(caller, 0, index)], self._lent_values)
        if self._lost is None:
            self._kinds[caller.node, caller.owner[0]] = b
            caller = replace(caller, since=caller.since - waited)
            if waited and (cause := self._reset_after(caller.since)) is not None:
                return [self.reply(caller, Status.BROKEN, cause)]
        self._members.add((caller.node, caller.owner[0]))
        replies: list[Reply] = []
        self._has_other_parties |= b == Parties.THREADS
        if b == Parties.RANKS and not self._is_of_ranks:
            self._is_of_ranks = True
            replies = self._end_if_rank_missing()
        if self._is_broken:
            cause = self._current_cause()
            self._inform(caller)
            return [*replies, self.reply(caller, Status.BROKEN, cause)]
        if self._is_of_ranks and self._missing:
            return [*replies, self.reply(caller, Status.BROKEN, self._current_cause())]
        self._waiting.add(caller)
        return self._complete_round()

    def _complete_round(self) -> list[Reply]:
        """Release the waiting threads if all parties have arrived."""
        absent = self._excused
        if len(self._waiting) + len(absent) < self._parties:
            return []
        if absent not in self._absences:
            self._absences.append(absent)
        self.doubts.clear()
        first = self._absences.index(absent) << ABSENCES_SHIFT
        waiting = self._waiting.clear()
        if self._lost is None:
            waiting.sort(key=lambda waiter: waiter.since)
            workers = sorted((waiter.node, waiter.owner[0]) for waiter in waiting)
            self._streak = self._streak + 1 if workers == self._regulars else 1
            if self.info.name == JOB_BARRIER and not self._regulars:  # its parties never change
                self._streak = BARRIER_STREAK
            self._regulars = workers
        replies = [self.reply(waiter, 0, result) for result, waiter in enumerate(waiting, first)]
        return _with_values(replies, b"".join([it.value for it in waiting if isinstance(it, ValueWaiter)]))

    def _absent(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Reply with one bit for each of the ranks `b` to ``b + 63`` that is on list `a`."""
        if a >= len(self._absences):
            return [self.reply(caller, Status.USAGE)]
        return [self.reply(caller, 0, sum(1 << rank - b for rank in self._absences[a] if 0 <= rank - b < 64))]

    def _reset(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        replies = self._break(cause_word(Cause.RESET, caller.node, caller.owner[0]))
        if self._lost is None:
            self._last_reset = caller.since, self._cause
        self._restore()
        return [*replies, self.reply(caller)]

    def _abort(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        replies = self._break(cause_word(Cause.ABORTED, caller.node, caller.owner[0]))
        self._inform(caller)
        return [*replies, self.reply(caller)]

    # -- loans -------------------------------------------------------------------------------------------

    def regular_parties(self) -> list[tuple[int, int, Parties]]:
        """Return the node, worker and operand of each party if the barrier can be lent now, else nothing."""
        if self._streak < BARRIER_STREAK or self._waiting or self._parties > MAX_TREE_PARTIES:
            return []
        if self._is_broken or (self._is_of_ranks and self._missing):
            return []
        return [(*member, Parties(self._kinds[member])) for member in self._regulars]

    def end_loan(
        self, rounds: int, indices: dict[int, tuple[int, ...]], values: bytes, keeps_streak: bool
    ) -> None:
        """Record how many rounds a loan completed, and the last one's values and indices on each node.

        `keeps_streak` is True if the parties did not cause the end, so their next round earns a new loan.
        """
        self._lent_rounds, self._lent_indices, self._lent_values = rounds, indices, values
        if not keeps_streak:
            self._streak = 0

    def _lent_index(self, node: int, round: int | None, position: int) -> int | None:
        """Return the index of a resubmitted thread whose round is already complete (ordering rule 51)."""
        indices = self._lent_indices.get(node, ())
        is_complete = round is not None and round != self._lent_rounds % 2
        return indices[position] if is_complete and position < len(indices) else None

    def _reset_after(self, arrival: int) -> int | None:
        """Return the cause to report if the barrier was reset after this time."""
        return self._last_reset[1] if self._last_reset and arrival < self._last_reset[0] else None

    # -- breaking and recovering -------------------------------------------------------------------------

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        replies = self._break(cause_word(Cause.STOPPED_WAITING, waiter.node, waiter.owner[0]))
        self._inform(waiter)
        return replies

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers; break the barrier if one of them was waiting, or was a member and died."""
        members = {member for member in self._members if not departure.includes(*member)}
        lost_member, self._members = len(members) < len(self._members), members
        self._informed = {
            (node, owner) for node, owner in self._informed if not departure.includes(node, owner[0])
        }
        if lost_member:
            self._streak = 0
            self._kinds = {member: kind for member, kind in self._kinds.items() if member in members}
        lost_waiter = bool(self._waiting.remove_departed(departure))
        if departure.worker is None:
            self.doubts = {key: cause for key, cause in self.doubts.items() if key[0] != departure.node}
        if lost_member and not members:
            self._restore()
        elif lost_waiter or (lost_member and departure.died and not self._is_of_ranks):
            if not self._counts_living:
                return self._break(departure.cause)
            if departure.worker is not None:
                self.doubts[departure.node, departure.worker] = departure.cause
        return []

    def outlived(self, node: int, worker: int) -> list[Reply]:
        """Break the barrier if it still needs a worker that has departed from this living node."""
        return self._break(self.doubts.pop((node, worker))) if (node, worker) in self.doubts else []

    def set_lost_ranks(self, lost: tuple[int, ...]) -> list[Reply]:
        """With replicas, stop waiting for the ranks of dead nodes.  Their threads must have departed."""
        self._kinds, self._regulars, self._streak, self._last_reset = {}, [], 0, None
        self._lost = tuple(rank for rank in lost if rank < self._parties)
        self._restore_if_all_know()
        return self._complete_round() if self._waiting else []

    def set_missing_ranks(self, missing: Mapping[int, int]) -> list[Reply]:
        """Record which ranks have no process; reset a job-wide barrier once no rank is missing."""
        before, self._missing = self._missing, missing
        if self._is_of_ranks and before and not missing:
            self._restore()
        return self._end_if_rank_missing()

    def _end_if_rank_missing(self) -> list[Reply]:
        """End all waiting calls with BROKEN if one of the parties is a rank without a process."""
        if not (self._is_of_ranks and self._missing):
            return []
        return [self.reply(waiter, Status.BROKEN, self._current_cause()) for waiter in self._waiting.clear()]

    def _current_cause(self) -> int:
        """Return the cause to report with BROKEN.  A missing rank takes precedence."""
        if self._is_of_ranks and self._missing:
            rank = min(self._missing)
            return cause_word(Cause.RANK_MISSING, self._missing[rank], rank)
        return self._cause

    def _break(self, cause: int) -> list[Reply]:
        """Break the barrier; return the replies to the waiting threads."""
        waiting = self._waiting.clear()
        self._is_broken = True
        self._cause = cause
        self._informed.update((waiter.node, waiter.owner) for waiter in waiting)
        return [self.reply(waiter, Status.BROKEN, cause) for waiter in waiting]

    def _inform(self, thread: Waiter) -> None:
        """Record that a thread knows about the break.  Restore the barrier once all parties know."""
        self._informed.add((thread.node, thread.owner))
        self._restore_if_all_know()

    def _restore_if_all_know(self) -> None:
        if len(self._informed) + len(self._excused) >= self._parties:
            self._restore()

    def _restore(self) -> None:
        self._is_broken = False
        self._informed.clear()
        self.doubts.clear()

    def describe(self) -> Description:
        """Describe the barrier; its value is the number of parties."""
        missing = tuple(sorted(self._missing)) if self._is_of_ranks else ()
        damaged = self._is_broken or bool(missing)
        return self._describe(value=self._parties - len(self._excused), damaged=damaged, missing=missing)


def _with_values(replies: list[Reply], values: bytes) -> list[Reply]:
    if not values:
        return replies
    unsent = {reply.node: values for reply in replies}
    return [replace(it, result=it.result | HAS_VALUES, values=unsent.pop(it.node, b"")) for it in replies]
