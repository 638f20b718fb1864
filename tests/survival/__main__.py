"""Command line: ``PYTHONPATH=tests python -m survival``."""

from __future__ import annotations

import argparse
import itertools
import secrets
import shutil
import signal
import statistics
import sys
from collections import defaultdict

from dsm.testing import network
from dsm.testing.starting import ForkServer
from survival.job import CUTS, KILLS, STOPS, SurvivalJob

#: The longest time that a failure may delay a surviving worker.
LIMIT_S = 2.0


def main() -> int:
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # removes the namespaces
    parser = argparse.ArgumentParser(description="Kill, stop and cut off nodes of jobs with one replica.")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="seed of the first job")
    parser.add_argument("--events", type=int, default=500, help="failures in all jobs (default: 500)")
    parser.add_argument("--nodes", type=int, default=6, help="nodes of each job (default: 6)")
    options = parser.parse_args()
    if options.nodes < 3 or options.events < 1:
        parser.error("pass at least 3 nodes and 1 event")
    if reason := network.why_not():
        print(f"no links are cut: {reason}")
    if not (has_etcd := bool(shutil.which("etcd"))):
        print("node 0 does not fail: etcd is not installed")
    kinds = KILLS + STOPS + (() if reason else CUTS)
    waits = defaultdict(list)
    with ForkServer(["survival.program"]):
        for seed in itertools.count(options.seed):
            if sum(map(len, waits.values())) >= options.events:
                break
            etcd = has_etcd and seed % 4 != 0
            print(f"--seed {seed}: {'etcd' if etcd else 'embedded'} metadata", flush=True)
            for kind, node, wait_s in SurvivalJob(seed, options.nodes, kinds, etcd).run():
                print(f"  {kind}, node {node}: longest wait {wait_s:.2f} s", flush=True)
                waits[kind].append(wait_s)
    for kind, each in sorted(waits.items()):
        print(
            f"{len(each):4} {kind:14} median wait {statistics.median(each):.2f} s, longest {max(each):.2f} s"
        )
    late = sum(wait_s > LIMIT_S for each in waits.values() for wait_s in each)
    print(f"no release was lost, and no process remains; {late} waits were longer than {LIMIT_S:g} s")
    return 1 if late else 0


if __name__ == "__main__":
    sys.exit(main())
