"""Litmus tests of memory models, with every placement of their threads on nodes and workers.

The variables of a test are on separate pages, or share one.  The threads run several rounds at random
distances; some have read the variables before, so there are stale copies to be seen.  The verdict depends
only on the values that were read.

Under release consistency, the accesses are synchronized in one of three ways:

* ``plain``: not at all.  Outcomes that sequential consistency forbids may be seen, except for
  `NEVER_RELAXED`.
* ``locks``: each access is in a section of one lock.
* ``atomics``: an addition to an atomic cell follows each write and precedes each read.

Source of the names and shapes: Alglave, Maranget, Tautschnig, "Herding Cats", TOPLAS 2014.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.wire.calls import Op
from simulator.cluster import Parts, Shape, SimulatedCluster
from simulator.program import Operation, Touch
from simulator.release.cluster import ReleaseCluster
from simulator.release.program import TimedCall, Word
from simulator.release.truth import PAGE_BYTES

#: One step of a thread: variable, and None (read) or the value to write.
Step = tuple[str, int | None]
#: For each thread, its node and its worker there.
Placement = tuple[tuple[int, int], ...]


@dataclass(frozen=True)
class Litmus:
    """One test: the steps of its threads, and the outcome that sequential consistency forbids."""

    threads: tuple[tuple[Step, ...], ...]
    #: Takes the values of all reads, thread by thread, then the final values of x and y.
    forbidden: Callable[..., bool]


_WX, _WY, _RX, _RY = ("x", 1), ("y", 1), ("x", None), ("y", None)

LITMUS: dict[str, Litmus] = {
    "SB": Litmus(((_WX, _RY), (_WY, _RX)), lambda a, b, *_: a == 0 and b == 0),
    "MP": Litmus(((_WX, _WY), (_RY, _RX)), lambda a, b, *_: a == 1 and b == 0),
    "LB": Litmus(((_RX, _WY), (_RY, _WX)), lambda a, b, *_: a == 1 and b == 1),
    "WRC": Litmus(((_WX,), (_RX, _WY), (_RY, _RX)), lambda a, b, c, *_: a == 1 and b == 1 and c == 0),
    "IRIW": Litmus(
        ((_WX,), (_WY,), (_RX, _RY), (_RY, _RX)), lambda a, b, c, d, *_: (a, b, c, d) == (1, 0, 1, 0)
    ),
    "CoRR": Litmus(((_WX,), (_RX, _RX)), lambda a, b, *_: a == 1 and b == 0),
    "2+2W": Litmus(((_WX, ("y", 2)), (_WY, ("x", 2))), lambda x, y: x == 1 and y == 1),
}

#: Rounds of a test in one simulation.
ROUNDS = 6


def placements(threads: int) -> Iterator[Placement]:
    """Yield every different way to place threads on nodes and workers."""

    def place(done: Placement) -> Iterator[Placement]:
        if len(done) == threads:
            yield done
            return
        nodes = max((node for node, _ in done), default=-1) + 1
        for node in range(nodes + 1):
            workers = max((worker for at, worker in done if at == node), default=-1) + 1
            for worker in range(workers + 1):
                yield from place((*done, (node, worker)))

    return place(())


def run_litmus(
    name: str,
    placement: Placement,
    seed: int,
    *,
    same_page: bool,
    parts: Parts | None = None,
    check: bool = True,
    cluster_class: type[SimulatedCluster] = SimulatedCluster,
) -> list[tuple[int, ...]]:
    """Run several rounds of a test under sequential consistency and return the outcomes.

    Parameters
    ----------
    name
        Key of `LITMUS`.
    placement
        Node and worker of each thread.
    seed
        Determines the delays, and which variables were read before.
    same_page
        Whether both variables of a round are on one page.
    parts
        Classes of the simulation.
    check
        Whether to check the cluster after the programs have ended.
    cluster_class
        The kind of cluster that fits `parts`.

    Returns
    -------
    list of tuple
        For each round: the values of all reads, thread by thread, then the final values of x and y.

    Raises
    ------
    Violation
        If a rule of the simulator does not hold.
    """
    litmus = LITMUS[name]
    nodes = 1 + max(node for node, _ in placement)
    workers = 1 + max(worker for _, worker in placement)
    # At least two nodes, so that the directory may be on another one.
    shape = Shape(max(2, nodes), workers, len(placement))
    pages = ROUNDS if same_page else 2 * ROUNDS
    options = RegionOptions(nbytes=pages * 65536, page_size=65536, home="cyclic")
    shape.regions.append(RegionInfo(1, options, ADDRESS_LOW, tuple(range(shape.nodes))))
    cluster = cluster_class(seed, shape, parts)
    random = cluster.world.random

    programs: dict[int, list[Operation]] = {}
    for index, (node, worker) in enumerate(placement):
        thread = cluster.nodes[node].workers[worker].threads[index]
        thread.observed = []
        programs[thread.number] = _program(litmus.threads[index], random, same_page)
    cluster.run_programs(programs, 100_000, spread=300_000, check=check)

    results: list[list[int]] = [[] for _ in range(ROUNDS)]
    for index, number in enumerate(programs):
        observed = cluster.threads[number].observed or []
        width = sum(value is None for _, value in litmus.threads[index])
        warm = len(observed) - width * ROUNDS
        for round_ in range(ROUNDS):
            results[round_] += observed[warm + round_ * width : warm + (round_ + 1) * width]
    reader = cluster.threads[0]
    reader.observed = []
    last: list[Operation] = [
        Touch(1, ((*_where(variable, round_, same_page), None),), 7)
        for round_ in range(ROUNDS)
        for variable in "xy"
    ]
    cluster.run_programs({0: last}, 200_000, check=check)
    for round_ in range(ROUNDS):
        results[round_] += reader.observed[2 * round_ : 2 * round_ + 2]
    return [tuple(result) for result in results]


def is_forbidden(name: str, outcome: tuple[int, ...]) -> bool:
    """Whether sequential consistency forbids this outcome of a test."""
    litmus = LITMUS[name]
    return litmus.forbidden(*(outcome[-2:] if name == "2+2W" else outcome))


def _where(variable: str, round_: int, same_page: bool) -> tuple[int, int]:
    """Return the page and word of a variable."""
    second = variable == "y"
    return (round_, int(second)) if same_page else (2 * round_ + second, 0)


def _program(steps: tuple[Step, ...], random: Random, same_page: bool) -> list[Operation]:
    program: list[Operation] = []
    for round_ in range(ROUNDS):
        if random.random() < 0.5:
            program.append(Touch(1, ((*_where(random.choice("xy"), round_, same_page), None),), 1))
    for round_ in range(ROUNDS):
        for index, (variable, value) in enumerate(steps):
            access = (*_where(variable, round_, same_page), value)
            program.append(Touch(1, (access,), 2 + index, random.choice((0, 0, 2_000, 100_000))))
    return program


#: Tests whose relaxed outcome this implementation never shows, although release consistency allows it: no
#: thread reads ahead of its program (LB), and a node's copy of a page never gets older (CoRR).
NEVER_RELAXED = frozenset({"LB", "CoRR"})
_LOCK, _CELL, _BARRIER = 50, 51, 52
_WIDTH = 4
_PAGE = 4096


def run_release_litmus(
    name: str,
    placement: Placement,
    seed: int,
    *,
    way: str,
    same_page: bool,
) -> list[tuple[int, ...]]:
    """Run several rounds of a test under release consistency and return the outcomes.

    `way` is how the accesses are synchronized; the other parameters and the result are those of `run_litmus`.
    """
    steps = LITMUS[name].threads
    nodes = 1 + max(node for node, _ in placement)
    workers = 1 + max(worker for _, worker in placement)
    # One more node than the test needs, so that homes may be on a node without threads.
    shape = Shape(nodes + 1, workers, len(placement))
    pages = ROUNDS if same_page else 2 * ROUNDS
    options = RegionOptions(nbytes=pages * _PAGE, page_size=_PAGE, home="cyclic", consistency="release")
    shape.regions.append(RegionInfo(1, options, ADDRESS_LOW, tuple(range(shape.nodes))))
    cluster = ReleaseCluster(seed, shape, chunk_pages=1)
    random = cluster.world.random
    truth = cluster.truths[1]
    truth.racy = {(page, offset) for page in range(pages) for offset in range(PAGE_BYTES)}
    cluster.add_object(_LOCK, "lock", 0, random)
    cluster.add_object(_CELL, "atomic", 0, random)
    cluster.add_object(_BARRIER, "barrier", len(placement), random)

    programs: dict[int, list[Operation]] = {}
    warm: list[int] = []
    for index, (node, worker) in enumerate(placement):
        thread = cluster.nodes[node].workers[worker].threads[index]
        thread.observed = []
        program = [
            _word(random.choice("xy"), None, round_, same_page)
            for round_ in range(ROUNDS)
            if random.random() < 0.5
        ]
        warm.append(len(program))
        operations: list[Operation] = [*program, TimedCall(Op.BARRIER_WAIT, _BARRIER, thread.number)]
        for round_ in range(ROUNDS):
            for step in steps[index]:
                operations += _synchronized(step, round_, same_page, way, random)
        operations.append(TimedCall(Op.BARRIER_WAIT, _BARRIER, thread.number))
        programs[thread.number] = operations
    first = next(iter(programs))
    programs[first] += [
        _word(variable, None, round_, same_page) for round_ in range(ROUNDS) for variable in "xy"
    ]
    cluster.run_programs(programs, 200_000, spread=300_000)

    results: list[list[int]] = [[] for _ in range(ROUNDS)]
    final: list[int] = []
    for index, number in enumerate(programs):
        observed = [truth.labels.get(value, 0) for value in cluster.threads[number].observed or ()]
        width = sum(value is None for _, value in steps[index])
        done = observed[warm[index] : warm[index] + width * ROUNDS]
        for round_ in range(ROUNDS):
            results[round_] += done[round_ * width : (round_ + 1) * width]
        if number == first:
            final = observed[warm[index] + width * ROUNDS :]
    for round_ in range(ROUNDS):
        results[round_] += final[2 * round_ : 2 * round_ + 2]
    return [tuple(result) for result in results]


def _word(variable: str, value: int | None, round_: int, same_page: bool, think: int = 0) -> Word:
    second = variable == "y"
    page, offset = (round_, 8 * second) if same_page else (2 * round_ + second, 0)
    return Word(1, ((page, offset, value),), _WIDTH, 2 + second, think)


def _synchronized(step: Step, round_: int, same_page: bool, way: str, random: Random) -> list[Operation]:
    """Return a step and its synchronization."""
    variable, value = step
    word = _word(variable, value, round_, same_page, random.choice((0, 0, 2_000, 100_000)))
    if way == "locks":
        return [TimedCall(Op.LOCK_ACQUIRE, _LOCK), word, TimedCall(Op.LOCK_RELEASE, _LOCK)]
    if way == "atomics":
        addition = TimedCall(Op.ATOMIC_ADD, _CELL, 1)
        return [addition, word] if value is None else [word, addition]
    return [word]
