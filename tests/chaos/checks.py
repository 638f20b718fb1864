"""What the journals of a job must show, and how long each wait may take.

Each check is a function that takes the evidence and yields a sentence for each problem:

* `check_ends`: only the processes ended that the events explain, and in the right way.
* `check_causes`: every error has a cause.
* `check_times`: every wait ended in time.
* `check_values`: every word that was read had been written before, and no worker saw a counter decrease.
* `check_locks`: a lock has one holder at a time, and `OwnerDiedError` follows exactly the death of a holder.
* `check_cells`: a worker that holds the lock of a cell finds it complete and up to date.
* `check_barriers`: no worker left a barrier before all had arrived.

The time for which a worker or its own manager was stopped does not count: nothing can answer the worker then.
"""

from __future__ import annotations

import itertools
import signal
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from chaos import cells
from chaos.cells import Value
from chaos.journal import NODE_LOST_STATUS, Record, StepKind, StepOutcome
from chaos.plan import PAGE_TIMEOUT_S, JobPlan
from dsm.base.limits import PEER_SILENCE_S

#: Seconds that every step may take on a busy machine, in addition to its waits.
MARGIN_S = 2.0
#: Seconds in which workers must notice that their manager was killed.
NODE_LOST_S = 2.0
#: Page faults that a step may need, one after the other.  A cell may be on two pages, and pages may be taken
#: away.
_PAGES = {StepKind.READ: 2, StepKind.LOOK: 2, StepKind.WRITE: 3, StepKind.PREFETCH: 2, StepKind.PIN: 2}
#: Seconds for a step that depends on the progress of all other workers.
_TOGETHER_S = 10.0
_START_S = 30.0
#: Linux waits at least this long before it retransmits (TCP_RTO_MIN).
_FIRST_RETRANSMISSION_NS = 200_000_000


@dataclass(frozen=True)
class Disturbance:
    """A stopped process or a cut link; a cut has two nodes."""

    begin_ns: int
    end_ns: int
    nodes: tuple[int, ...]
    #: The worker that was stopped; -1 for a manager or a link.
    rank: int = -1

    def overlap_s(self, begin_ns: int, end_ns: int) -> float:
        """Return for how many seconds of an interval it lasted."""
        return max(0, min(self.end_ns, end_ns) - max(self.begin_ns, begin_ns)) / 1e9

    @property
    def is_cut(self) -> bool:
        """Whether a link was cut."""
        return len(self.nodes) == 2


def stopped_s(plan: JobPlan, rank: int, all_: Iterable[Disturbance], begin_ns: int, end_ns: int) -> float:
    """Return for how many seconds of an interval a worker or its manager was stopped."""
    return sum(
        each.overlap_s(begin_ns, end_ns)
        for each in all_
        if not each.is_cut and (each.rank == rank or (each.rank < 0 and each.nodes == (plan.node_of(rank),)))
    )


def _with_back_off(all_: Iterable[Disturbance]) -> list[Disturbance]:
    """Return the disturbances, with each cut extended until TCP must have retransmitted.

    The kernel doubles the time between its attempts, so a cut counts twice.  If the link is cut again before
    the next attempt, the doubling continues, and both count as one cut.
    """
    found: list[Disturbance] = []
    latest: dict[frozenset[int], Disturbance] = {}
    for each in sorted(all_, key=lambda each: each.begin_ns):
        if not each.is_cut:
            found.append(each)
            continue
        link, begin_ns = frozenset(each.nodes), each.begin_ns
        if link in latest and begin_ns <= latest[link].end_ns + _FIRST_RETRANSMISSION_NS:
            found.remove(latest[link])
            begin_ns = latest[link].begin_ns
        latest[link] = Disturbance(begin_ns, 2 * each.end_ns - begin_ns, each.nodes)
        found.append(latest[link])
    return found


def disturbed_s(all_: Iterable[Disturbance], begin_ns: int, end_ns: int) -> float:
    """Return for how many seconds of an interval any process was stopped or any link was unusable."""
    return sum(each.overlap_s(begin_ns, end_ns) for each in _with_back_off(all_))


def limit_s(kind: int, words: tuple[int, int, int], others: float) -> float:
    """Return how many seconds a step may take; `others` is the result of `disturbed_s`."""
    if kind in _PAGES:
        return _PAGES[StepKind(kind)] * PAGE_TIMEOUT_S + MARGIN_S
    if kind == StepKind.ACQUIRE and words[0] >= 0:
        return words[0] / 1000 + MARGIN_S
    if kind in (StepKind.ACQUIRE, StepKind.BARRIER):
        return others + _TOGETHER_S
    if kind == StepKind.ATTACH:
        return _START_S
    return MARGIN_S


#: Most problems that one check reports.
_MOST = 5
#: The last steps of a worker before its death, for this time, may not have reached other nodes.
_LATE_NS = 1_000_000_000
_S = 1_000_000_000
#: Nanoseconds of a cut after which node 0 may declare one of the nodes dead, and after which it must.
_MAY_FENCE_NS, _MUST_FENCE_NS = (PEER_SILENCE_S - 5) * _S, (PEER_SILENCE_S + 5) * _S


@dataclass
class Evidence:
    """Everything known about a job after its end."""

    plan: JobPlan
    journals: list[list[Record]] = field(default_factory=list)
    disturbances: list[Disturbance] = field(default_factory=list)
    #: Node, or rank -> when the job killed it.
    killed_nodes: dict[int, int] = field(default_factory=dict)
    killed_workers: dict[int, int] = field(default_factory=dict)
    #: Node -> when its manager was found to have ended by itself.
    ended_nodes: dict[int, int] = field(default_factory=dict)
    #: Rank -> when it was found to have ended, and its status.
    ended_workers: dict[int, tuple[int, int]] = field(default_factory=dict)

    def cuts(self) -> list[Disturbance]:
        """Return the cuts."""
        return [each for each in self.disturbances if each.is_cut]

    def fencing_cuts(self) -> list[Disturbance]:
        """Return the cuts after which one of the nodes may have been declared dead."""
        return [cut for cut in self.cuts() if cut.end_ns - cut.begin_ns > _MAY_FENCE_NS]

    def may_end(self, node: int) -> bool:
        """Whether a node may end by itself: node 0 has ended, or a link of the node was cut for long."""
        return 0 in self.ended_nodes or any(node in cut.nodes for cut in self.fencing_cuts())

    def died_ns(self, rank: int) -> int | None:
        """Return when a worker or its node died, or None."""
        times = [self.killed_workers.get(rank), self.killed_nodes.get(self.plan.node_of(rank))]
        if not any(times):
            times = [self.ended_nodes.get(self.plan.node_of(rank))]
        return min((time for time in times if time is not None), default=None)


class Step(NamedTuple):
    """A step of a worker; `end_ns` is None if the journal does not contain its end."""

    rank: int
    kind: int
    outcome: int
    which: int
    begin_ns: int
    end_ns: int | None
    #: The value to write, or the parameters of the step.
    told: Value
    #: The value that was read.
    seen: Value


class LockSection(NamedTuple):
    """The time for which a worker held a lock."""

    rank: int
    group: int
    acquired_ns: int
    owner_died: bool
    #: When it began to release the lock, or None.
    release_ns: int | None


def steps_of(rank: int, records: Iterable[Record]) -> Iterator[Step]:
    """Yield the steps of a worker, each from the records of its begin and its end."""
    begun: Record | None = None
    for record in records:
        words = (record.a, record.b, record.c)
        if record.kind == StepKind.ABANDON:
            yield Step(
                rank, record.kind, record.outcome, record.which, record.time_ns, record.time_ns, words, words
            )
        elif record.outcome == StepOutcome.BEGIN:
            begun = record
        else:
            told = (begun.a, begun.b, begun.c)
            yield Step(
                rank, begun.kind, record.outcome, begun.which, begun.time_ns, record.time_ns, told, words
            )
            begun = None
    if begun is not None:
        told = (begun.a, begun.b, begun.c)
        yield Step(rank, begun.kind, StepOutcome.BEGIN, begun.which, begun.time_ns, None, told, (0, 0, 0))


def sections_of(steps: Iterable[Step]) -> Iterator[LockSection]:
    """Yield the times for which a worker held locks."""
    held: Step | None = None
    for step in steps:
        if step.kind == StepKind.ACQUIRE and step.outcome in (StepOutcome.OK, StepOutcome.OWNER_DIED):
            held = step
        elif step.kind == StepKind.RELEASE and held is not None:
            yield _section(held, step.begin_ns)
            held = None
    if held is not None:
        yield _section(held, None)


def _section(step: Step, release_ns: int | None) -> LockSection:
    return LockSection(step.rank, step.which, step.end_ns, step.outcome == StepOutcome.OWNER_DIED, release_ns)


def judge(evidence: Evidence) -> list[str]:
    """Return the problems of a job."""
    steps = [list(steps_of(rank, records)) for rank, records in enumerate(evidence.journals)]
    problems: list[str] = []
    for check in (
        check_ends,
        check_causes,
        check_times,
        check_values,
        check_locks,
        check_cells,
        check_barriers,
    ):
        found = list(check(evidence, steps))
        problems += found[:_MOST]
        if len(found) > _MOST:
            problems.append(f"{check.__name__}: {len(found) - _MOST} more of these")
    return problems


def check_ends(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check which processes ended, and how."""
    plan = evidence.plan
    for node in evidence.ended_nodes:
        if node not in evidence.killed_nodes and not evidence.may_end(node):
            yield f"the manager of node {node} ended without a cause"
    for cut in evidence.cuts():
        if cut.end_ns - cut.begin_ns > _MUST_FENCE_NS and not set(cut.nodes) & set(evidence.ended_nodes):
            yield f"the link between nodes {cut.nodes} was cut for long, but neither was declared dead"
    for rank in range(plan.nodes * plan.workers):
        node = plan.node_of(rank)
        end = evidence.ended_workers.get(rank)
        if end is None:
            continue  # `Stuck` has been raised
        if rank in evidence.killed_workers and end[1] == -signal.SIGKILL:
            continue
        wanted = NODE_LOST_STATUS if node in evidence.ended_nodes else 0
        if end[1] != wanted:
            yield f"worker {rank} (node {node}) ended with status {end[1]}, not {wanted}"
        killed = evidence.killed_nodes.get(node)
        if killed is not None and end[0] > killed and steps[rank]:
            took = (end[0] - killed) / _S - stopped_s(plan, rank, evidence.disturbances, killed, end[0])
            if took > NODE_LOST_S + MARGIN_S:
                yield f"worker {rank} ended {took:.1f} s after its manager had been killed"


def _died_before(evidence: Evidence, ns: int) -> list[int]:
    ranks = range(evidence.plan.nodes * evidence.plan.workers)
    return [rank for rank in ranks if (died := evidence.died_ns(rank)) is not None and died <= ns]


def check_causes(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check that every error has a cause that came before it."""
    nodes_ended = {**evidence.ended_nodes, **evidence.killed_nodes}
    fenced = evidence.fencing_cuts()
    first_node_end = min([*nodes_ended.values(), *(cut.begin_ns for cut in fenced)], default=None)
    for step in (step for each in steps for step in each):
        end = step.end_ns
        if end is None or step.outcome == StepOutcome.OK:
            continue
        name = (
            f"worker {step.rank}: {StepOutcome(step.outcome).name} in {StepKind(step.kind).name} {step.which}"
        )
        if step.outcome == StepOutcome.PAGE_LOST and (first_node_end is None or first_node_end > end):
            yield f"{name}, but no node was lost"
        elif step.outcome == StepOutcome.PAGE_TIMEOUT and not _kept_up(evidence, step.begin_ns, end):
            yield f"{name}, but nothing was stopped or cut"
        elif step.outcome == StepOutcome.BROKEN and not _died_before(evidence, end) and not fenced:
            yield f"{name}, but no worker had died"
        elif step.outcome == StepOutcome.NODE_LOST and not {0, evidence.plan.node_of(step.rank)} & set(
            nodes_ended
        ):
            yield f"{name}, but its node is alive"
        elif step.outcome == StepOutcome.WAIT_TIMEOUT and (step.kind != StepKind.ACQUIRE or step.told[0] < 0):
            yield f"{name}, but it has no timeout"
        elif step.outcome == StepOutcome.OTHER:
            yield f"{name}: an error that no event explains"


def _kept_up(evidence: Evidence, begin_ns: int, end_ns: int) -> bool:
    return any(
        each.begin_ns <= end_ns and begin_ns <= each.end_ns + _LATE_NS
        for each in _with_back_off(evidence.disturbances)
    )


def check_times(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check that every wait ended in time, also after the worker's manager was killed."""
    plan, disturbances = evidence.plan, evidence.disturbances
    for step in (step for each in steps for step in each):
        if step.end_ns is None:
            continue
        others = disturbed_s(disturbances, step.begin_ns, step.end_ns)
        begin = step.begin_ns
        bound = limit_s(step.kind, step.told, others)
        if step.outcome == StepOutcome.NODE_LOST:
            killed = evidence.killed_nodes.get(plan.node_of(step.rank))
            if killed is None:
                continue
            begin, bound = max(begin, killed), NODE_LOST_S
        took = (step.end_ns - begin) / _S - stopped_s(plan, step.rank, disturbances, begin, step.end_ns)
        if took > bound:
            yield (
                f"worker {step.rank} was in {StepKind(step.kind).name} {step.which} for {took:.2f} s, "
                f"longer than the limit of {bound:.2f} s (it ended with {StepOutcome(step.outcome).name})"
            )


def check_values(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check that every word read had been written before, and that no worker saw a counter decrease."""
    written: dict[tuple[int, int, int], int] = {}
    for step in (step for each in steps for step in each):
        if step.kind == StepKind.WRITE:
            for word in range(3):
                key = (step.which, word, step.told[word])
                written[key] = min(written.get(key, step.begin_ns), step.begin_ns)
    for rank, own in enumerate(steps):
        newest: dict[int, int] = defaultdict(int)
        for step in own:
            if step.outcome != StepOutcome.OK or step.kind not in (
                StepKind.READ,
                StepKind.LOOK,
                StepKind.WRITE,
            ):
                continue
            seen = step.told if step.kind == StepKind.WRITE else step.seen
            for word in range(3):
                if seen[word] and written.get((step.which, word, seen[word]), step.end_ns + 1) > step.end_ns:
                    where = f"word {word} of cell {step.which}"
                    yield f"worker {rank} read {seen[word]:#x} from {where}, which was never written there"
            if seen[1] < newest[step.which]:
                yield f"worker {rank} saw cell {step.which} decrease from {newest[step.which]} to {seen[1]}"
            newest[step.which] = max(newest[step.which], seen[1])


def check_locks(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check that a lock has one holder at a time, and that only the next holder learns of a death."""
    sections: dict[int, list[LockSection]] = defaultdict(list)
    for own in steps:
        for section in sections_of(own):
            sections[section.group].append(section)
    for group, each in sections.items():
        # A stopped worker of a dead node may believe that it holds a lock, which harms no other worker.
        those = [section for section in each if not _after_node_death(evidence, section)]
        those.sort(key=lambda section: section.acquired_ns)
        for before, after in itertools.pairwise(those):
            died = evidence.died_ns(before.rank)
            if after.owner_died:
                continue
            if before.release_ns is None and died is not None:
                yield f"worker {before.rank} died with lock {group}; the next, {after.rank}, was not told"
            elif before.release_ns is None or before.release_ns > after.acquired_ns:
                yield f"workers {before.rank} and {after.rank} held lock {group} at the same time"
        told = [section for section in those if section.owner_died]
        causes = _may_have_died_with(evidence, steps, group)
        for count, section in enumerate(told, start=1):
            if sum(died <= section.acquired_ns for died in causes) < count:
                yield f"worker {section.rank} got OwnerDiedError for lock {group}, but no holder had died"


def _after_node_death(evidence: Evidence, section: LockSection) -> bool:
    killed = evidence.killed_nodes.get(evidence.plan.node_of(section.rank))
    return killed is not None and killed <= section.acquired_ns


def _may_have_died_with(evidence: Evidence, steps: list[list[Step]], group: int) -> list[int]:
    """Return when workers died that held the lock, had requested it, or had just released it."""
    found = []
    for rank, own in enumerate(steps):
        died = evidence.died_ns(rank)
        if died is None:
            continue
        fenced = (
            evidence.plan.node_of(rank) not in evidence.killed_nodes and rank not in evidence.killed_workers
        )
        # Other nodes know of a death some time before a node that was declared dead ends.
        since = died - (120 * _S if fenced or _kept_up(evidence, died, died) else _LATE_NS)
        asked = [
            step for step in own if step.kind in (StepKind.ACQUIRE, StepKind.RELEASE) and step.which == group
        ]
        held = (
            asked
            and asked[-1].kind == StepKind.ACQUIRE
            and asked[-1].outcome in (StepOutcome.OK, StepOutcome.OWNER_DIED)
        )
        if held or any(step.end_ns is None or step.end_ns >= since for step in asked):
            found.append(since if fenced else died)
    return found


def check_cells(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check the value that a worker finds in a cell whose lock it holds."""
    completed: dict[int, list[tuple[int, int]]] = defaultdict(list)
    abandoned: dict[int, int] = {}
    for step in (step for each in steps for step in each):
        if step.kind == StepKind.WRITE and step.outcome == StepOutcome.OK and step.end_ns is not None:
            completed[step.which].append((step.end_ns, step.told[1]))
        elif step.kind == StepKind.ABANDON:
            abandoned[step.which] = min(abandoned.get(step.which, step.begin_ns), step.begin_ns)
    times: dict[int, list[int]] = {}
    highest: dict[int, list[int]] = {}
    for cell, writes in completed.items():
        writes.sort()
        times[cell] = [end for end, _ in writes]
        highest[cell] = _running_maximum(counter for _, counter in writes)
    writers: dict[tuple[int, int], int] = {}
    for own in steps:
        repairing = False
        for step in own:
            if step.kind == StepKind.ACQUIRE:
                repairing = step.outcome == StepOutcome.OWNER_DIED
            if step.kind != StepKind.READ or step.outcome != StepOutcome.OK:
                continue
            cell, value = step.which, step.seen
            who = f"worker {step.rank}, which held the lock of cell {cell}, found"
            if not cells.is_whole(cell, value):
                if not repairing and abandoned.get(cell, step.begin_ns) >= step.begin_ns:
                    yield f"{who} it half written: {value}"
                continue
            if writers.setdefault((cell, value[1]), value[0]) != value[0]:
                yield f"{who} count {value[1]} of writer {value[0]}, others of {writers[cell, value[1]]}"
            earlier = bisect_left(times.get(cell, []), step.begin_ns)
            if earlier and highest[cell][earlier - 1] > value[1]:
                yield f"{who} count {value[1]} after {highest[cell][earlier - 1]} had been written"


def _running_maximum(values: Iterable[int]) -> list[int]:
    found: list[int] = []
    for value in values:
        found.append(max(value, found[-1]) if found else value)
    return found


def check_barriers(evidence: Evidence, steps: list[list[Step]]) -> Iterator[str]:
    """Check that no worker left a barrier before all had arrived."""
    arrived: dict[int, list[int]] = defaultdict(list)
    for step in (step for each in steps for step in each):
        if step.kind == StepKind.BARRIER:
            arrived[step.which].append(step.begin_ns)
    for step in (step for each in steps for step in each):
        if step.kind == StepKind.BARRIER and step.outcome == StepOutcome.OK:
            there = sum(begin <= step.end_ns for begin in arrived[step.which])
            if there < len(steps):
                yield f"worker {step.rank} left barrier {step.which} after {there} of {len(steps)} arrived"


def summary(evidence: Evidence) -> str:
    """Return one line with the numbers of events, steps and errors."""
    steps = [step for rank, records in enumerate(evidence.journals) for step in steps_of(rank, records)]
    errors: dict[str, int] = defaultdict(int)
    for step in steps:
        if step.outcome not in (StepOutcome.OK, StepOutcome.BEGIN) and step.kind != StepKind.ABANDON:
            errors[StepOutcome(step.outcome).name.lower()] += 1
    told = ", ".join(f"{count} {name}" for name, count in sorted(errors.items())) or "no error"
    return f"{len(evidence.plan.events)} events, {len(steps):,} steps, {told}"
