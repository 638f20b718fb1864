"""Command line of the simulator: ``PYTHONPATH=tests python -m simulator``."""

from __future__ import annotations

import argparse
import sys

from simulator.runner import FAULTS, MODELS, campaign, report, run_seed


def _seeds(text: str) -> range:
    low, colon, high = text.partition(":")
    try:
        seeds = range(int(low), int(high)) if colon else range(int(low))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is neither FIRST:LAST nor a number of seeds") from None
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r} contains no seed")
    return seeds


def main(arguments: list[str] | None = None) -> int:
    """Run one seed or many; return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m simulator",
        description="Simulate random clusters and check their memory at every step.",
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--seed", type=int, help="run only this seed")
    what.add_argument(
        "--seeds",
        type=_seeds,
        default=range(1000),
        metavar="FIRST:LAST",
        help="run many seeds, without LAST (default: 0:1000)",
    )
    what.add_argument("--list-mutants", action="store_true", help="list the deliberate bugs of the model")
    parser.add_argument(
        "--model", choices=tuple(MODELS), default="sequential", help="consistency (default: %(default)s)"
    )
    parser.add_argument("--jobs", type=int, default=1, help="number of processes for many seeds")
    parser.add_argument("--events", type=int, default=0, help="minimum number of events of a seed")
    parser.add_argument(
        "--faults", choices=tuple(FAULTS), default="", help="which seeds have failures (default: some)"
    )
    parser.add_argument("--trace", action="store_true", help="print the whole trace of a single seed")
    parser.add_argument("--mutant", default="", metavar="NAME", help="run with a deliberate bug")
    parser.add_argument(
        "--max-failures", type=int, default=5, help="stop after this many failures (default: %(default)s)"
    )
    options = parser.parse_args(arguments)
    mutants = MODELS[options.model].mutants
    if options.mutant and options.mutant not in mutants:
        parser.error(f"{options.model} has no mutant {options.mutant!r}; --list-mutants shows their names")
    if options.list_mutants:
        for name, mutant in mutants.items():
            print(f"{name:32} {mutant.about}")
        return 0
    if options.seed is None:
        return campaign(
            options.seeds,
            model=options.model,
            jobs=options.jobs,
            mutant=options.mutant,
            faults=options.faults,
            min_events=options.events,
            max_failures=options.max_failures,
        )
    outcome = run_seed(
        options.seed,
        model=options.model,
        mutant=options.mutant,
        faults=options.faults,
        min_events=options.events,
        keep=10_000_000 if options.trace else 400,
        full=options.trace,
    )
    if options.trace:
        print(outcome.trace)
    if not outcome.ok:
        print(report(outcome))
        return 1
    digest = outcome.digest & (1 << 64) - 1
    print(f"seed {outcome.seed}: {outcome.events:,} events, all checks held, digest {digest:016x}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
