"""Run simulations: one seed with its report, or many seeds in several processes."""

from __future__ import annotations

import contextlib
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple, TextIO

import msgspec

from dsm.errors import InternalError
from dsm.protocol.coherence.page_table.states import (
    TRANSITIONS,
    State,
)
from simulator.backup_batches import (
    BACKUP_BATCH_PARTS,
    BOUNDED_BACKUP_BATCH_PARTS,
    BackupBatchCluster,
    BoundedBackupBatchCluster,
)
from simulator.bounded import BOUNDED_PARTS, BoundedCluster
from simulator.cluster import Coverage, Parts, SimulatedCluster
from simulator.companies import CompaniesCluster
from simulator.failures import AlwaysFaults, Faults, NoFaults
from simulator.fast_path import FAST_PARTS
from simulator.metadata.cluster import MetadataCluster
from simulator.mutants import (
    Mutants,
    backup_batches,
    bounded,
    companies,
    eviction,  # noqa: F401 (adds mutants to several models)
    fast_path,
    metadata,
    pages,
    races,
    release,
    rows,
    sequential,
    turns,
    updates,
)
from simulator.pages.cluster import PagesCluster
from simulator.pages.program import PageStyle
from simulator.plans import PLANS_PARTS
from simulator.release.cluster import RELEASE_PARTS, ReleaseCluster
from simulator.release.eviction import CRAMPED_PARTS
from simulator.release.races import CHECKED_PARTS, CHECKED_REMOTE_PARTS, CheckedCluster
from simulator.rows import with_rows
from simulator.turns import TURNS_PARTS, TurnsCluster
from simulator.updates.cluster import UpdateCluster
from simulator.world import TRACE_TAIL, Violation

#: Events after which a seed whose programs have not ended counts as a livelock.
MAX_EVENTS = 400_000
#: Lines of the trace in the report of a failure.
REPORT_LINES = 60
#: Events that only one consistency model has.
BOUNDED_ONLY = frozenset({"expire"})
#: Events that occur only when memory is short.
EVICTION_ONLY = frozenset({"evict", "retain"})


class Model(NamedTuple):
    """How one consistency model is simulated."""

    cluster: type[SimulatedCluster | PagesCluster | CompaniesCluster | MetadataCluster | UpdateCluster]
    parts: Parts
    mutants: Mutants
    #: A seed runs further rounds until it has had this many events.
    min_events: int
    #: Rows of the transition table that belong only to other models.
    other_rows: frozenset[str]


MODELS = {
    "sequential": Model(SimulatedCluster, Parts(), sequential.mutant, 3_000, BOUNDED_ONLY),
    "release": Model(ReleaseCluster, RELEASE_PARTS, release.mutant, 2_000, frozenset(TRANSITIONS)),
    "release_eviction": Model(ReleaseCluster, CRAMPED_PARTS, Mutants(), 2_000, frozenset(TRANSITIONS)),
    "races": Model(CheckedCluster, CHECKED_PARTS, races.mutant, 2_000, frozenset(TRANSITIONS)),
    "races_remote": Model(
        CheckedCluster, CHECKED_REMOTE_PARTS, races.remote_mutant, 2_000, frozenset(TRANSITIONS)
    ),
    "bounded": Model(
        BoundedCluster,
        BOUNDED_PARTS,
        bounded.mutant,
        3_000,
        {"downgrade", "downgraded", "invalidate", "invalidated"},
    ),
    "backup_batches": Model(
        BackupBatchCluster, BACKUP_BATCH_PARTS, backup_batches.mutant, 4_000, frozenset(TRANSITIONS)
    ),
    "bounded_backup_batches": Model(
        BoundedBackupBatchCluster,
        BOUNDED_BACKUP_BATCH_PARTS,
        backup_batches.bounded_mutant,
        4_000,
        frozenset(TRANSITIONS),
    ),
    "fast_path": Model(SimulatedCluster, FAST_PARTS, fast_path.mutant, 3_000, frozenset(TRANSITIONS)),
    "plans": Model(SimulatedCluster, PLANS_PARTS, fast_path.plans_mutant, 3_000, frozenset(TRANSITIONS)),
    "turns": Model(TurnsCluster, TURNS_PARTS, turns.mutant, 3_000, frozenset(TRANSITIONS)),
    "updates": Model(UpdateCluster, Parts(), updates.mutant, 1_500, frozenset(TRANSITIONS)),
    "companies": Model(CompaniesCluster, Parts(), companies.mutant, 1_500, frozenset(TRANSITIONS)),
    "metadata": Model(MetadataCluster, Parts(), metadata.mutant, 1_500, frozenset(TRANSITIONS)),
    "pages": Model(PagesCluster, Parts(style=PageStyle), pages.mutant, 1_000, frozenset(TRANSITIONS)),
}
#: Models that also run with high node numbers, as ``wide_sequential`` and so on.
WIDE = ("sequential", "release", "release_eviction", "bounded", "fast_path", "plans")
MODELS |= {
    f"wide_{name}": MODELS[name]._replace(parts=replace(MODELS[name].parts, is_wide=True), mutants=Mutants())
    for name in WIDE
}
#: Models that also run with operations on rows, as ``rows_sequential`` and so on.
WITH_ROWS = (*rows.BY_MODEL, "release_eviction", "bounded_backup_batches", "plans")
MODELS |= {
    f"rows_{name}": Model(
        *with_rows(*MODELS[name][:2]), rows.BY_MODEL.get(name, Mutants()), 2_000, frozenset(TRANSITIONS)
    )
    for name in WITH_ROWS
}
#: Which seeds have failures.
FAULTS: dict[str, type[Faults]] = {"some": Faults, "none": NoFaults, "all": AlwaysFaults}


class Outcome(msgspec.Struct):
    """The result of one seed."""

    seed: int
    events: int
    #: The same in every run of the seed.
    digest: int
    #: Empty if every check held.
    failure: str
    coverage: Coverage
    #: What the seed's failures hit -> how often.
    faults: dict[str, int]
    trace: str = ""
    model: str = "sequential"
    mutant: str = ""

    @property
    def ok(self) -> bool:
        """Whether every check held."""
        return not self.failure


def conditions(model: str, mutant: str) -> Parts:
    """Return the parts of a simulation in which a mutant shows.  Without `Mutant.active` it has no bug."""
    return replace(MODELS[model].parts, **{"faults": NoFaults} | MODELS[model].mutants[mutant].conditions)


def run_seed(
    seed: int,
    *,
    model: str = "sequential",
    mutant: str = "",
    parts: Parts | None = None,
    faults: str = "",
    min_events: int = 0,
    max_events: int = MAX_EVENTS,
    keep: int = TRACE_TAIL,
    full: bool = False,
) -> Outcome:
    """Run the simulation of one seed.

    Parameters
    ----------
    seed
        Determines everything: the cluster, its programs, and all delays.
    model
        Key of `MODELS`.
    mutant
        Name of a deliberate bug of the model.
    parts
        Classes of the simulation; default: those of the model or mutant.
    faults
        Key of `FAULTS`; default: as `parts` say.
    min_events
        Rounds are added until there have been this many events; 0 for the default of the model.
    max_events
        Events after which a seed whose programs have not ended counts as a livelock.
    keep
        Number of trace entries to keep.
    full
        Return the whole trace, and raise unexpected exceptions with their traceback.

    Returns
    -------
    Outcome
        Its `failure` is empty if every check held.
    """
    chosen = MODELS[model]
    parts = parts or (conditions(model, mutant) if mutant else chosen.parts)
    if faults:
        parts = replace(parts, faults=FAULTS[faults])
    failure = ""
    with chosen.mutants[mutant].active() if mutant else contextlib.nullcontext():
        cluster = chosen.cluster(seed, parts=parts, keep=keep)
        world = cluster.world
        try:
            cluster.run_random(min_events or chosen.min_events, max_events)
        except (Violation, InternalError) as error:
            failure = f"{type(error).__name__}: {error}"
        except Exception as error:  # an error in the engine is a finding, and the other seeds go on
            failure = f"{type(error).__name__}: {error} (run the seed alone to see the traceback)"
            if full:
                print(world.story())
                raise
    trace = world.story(keep) if failure or full else ""
    hit = dict(cluster.losses.tally if isinstance(cluster, SimulatedCluster) else cluster.tally)
    return Outcome(seed, world.events, world.digest, failure, cluster.coverage, hit, trace, model, mutant)


def report(outcome: Outcome, lines: int = REPORT_LINES) -> str:
    """Return the report of a failure."""
    tail = "\n".join(outcome.trace.splitlines()[-lines:])
    options = "" if outcome.model == "sequential" else f" --model {outcome.model}"
    if outcome.mutant:
        options += f" --mutant {outcome.mutant}"
    return (
        f"seed {outcome.seed} failed after {outcome.events} events: {outcome.failure}\n"
        f"the last {lines} entries of its trace:\n{tail}\n"
        f"replay: PYTHONPATH=tests python -m simulator{options} --seed {outcome.seed} --trace"
    )


def rows_not_taken(coverage: Coverage, model: str = "sequential") -> list[str]:
    """Return the rows of a model's transition table that `coverage` lacks, as ``event STATE``."""
    return [
        f"{event} {State(before).name}"
        for event, row in TRANSITIONS.items()
        if event not in MODELS[model].other_rows | EVICTION_ONLY
        for before in row
        if (event, int(before)) not in coverage
    ]


def _work(job: tuple[int, str, str, str, int]) -> Outcome:
    seed, model, mutant, faults, min_events = job
    return run_seed(seed, model=model, mutant=mutant, faults=faults, min_events=min_events)


def run_many(
    seeds: Iterable[int],
    *,
    model: str = "sequential",
    jobs: int = 1,
    mutant: str = "",
    faults: str = "",
    min_events: int = 0,
) -> Iterator[Outcome]:
    """Run seeds in `jobs` processes and yield each outcome as soon as it is known.

    Closing the iterator ends the processes.
    """
    work = ((seed, model, mutant, faults, min_events) for seed in seeds)
    if jobs <= 1:
        yield from map(_work, work)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(_work, work, chunksize=8)


def campaign(
    seeds: range, *, model: str, jobs: int, mutant: str, faults: str, min_events: int, max_failures: int
) -> int:
    """Run many seeds and show the progress; return the exit status, 1 if a seed failed."""
    out: TextIO = sys.stdout
    began = time.monotonic()
    events = done = failures = 0
    least = 0
    coverage: Coverage = {}
    hit: Counter[str] = Counter()
    terminal = out.isatty()
    outcomes = run_many(seeds, model=model, jobs=jobs, mutant=mutant, faults=faults, min_events=min_events)
    for outcome in outcomes:
        done += 1
        events += outcome.events
        least = min(least or outcome.events, outcome.events)
        for row, times in outcome.coverage.items():
            coverage[row] = coverage.get(row, 0) + times
        hit.update(outcome.faults)
        if not outcome.ok:
            failures += 1
            print(f"{chr(13) if terminal else ''}{report(outcome)}\n", file=out)
            if failures >= max_failures:
                print(f"stopped after {failures} failures", file=out)
                break
        if terminal or done % 500 == 0:
            rate = events / (time.monotonic() - began)
            line = f"{done}/{len(seeds)} seeds, {failures} failed, {events:,} events, {rate:,.0f}/s"
            print(f"\r{line}" if terminal else line, end="" if terminal else "\n", flush=True, file=out)
    took = time.monotonic() - began
    print(
        f"{chr(10) if terminal else ''}{done} seeds, {failures} failed, {events:,} events "
        f"(at least {least:,} a seed) in {took:.1f} s, {events / took:,.0f} events/s",
        file=out,
    )
    missing = rows_not_taken(coverage, model)
    if hit:
        print("what the failures hit:", file=out)
        for what in sorted(hit):
            print(f"{hit[what]:9,}  {what}", file=out)
    if coverage:
        print(f"rows of the transition table that were not used: {', '.join(missing) or 'none'}", file=out)
    return 1 if failures else 0
