"""Run a mixed job, and fail if memory, maps, descriptors or the time for an operation grow."""

import argparse
import math
import sys

from dsm.testing import ForkServer
from soak import program
from soak.job import MODULES, Soak


def main() -> int:
    steps = {step.__name__: step for step in program.STEPS}
    parser = argparse.ArgumentParser("soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="how long to run (default: 30)")
    parser.add_argument("--replicas", type=int, choices=(0, 1), default=0)
    parser.add_argument("--only", nargs="+", choices=[*steps, "visits"], help="to find the source of a leak")
    options = parser.parse_args()
    if not 0 < options.minutes < math.inf:
        parser.error("--minutes must be a positive number")
    chosen = options.only or [*steps, "visits"]
    with ForkServer(MODULES), Soak(options.replicas) as soak:
        soak.run(60 * options.minutes, [steps[it] for it in chosen if it in steps], visits="visits" in chosen)
        return 1 if soak.report() else 0


if __name__ == "__main__":
    sys.exit(main())
