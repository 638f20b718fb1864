"""Run a job with replicas beside CPU-bound processes: ``PYTHONPATH=tests python -m survival.busy``.

The workers check everything that they read.  The run fails if any node is declared dead.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import os
import resource
import shutil
import subprocess
import tempfile
import time

from dsm.system.processes.children import before_exec
from dsm.testing import Cluster
from helpers.companies import wait_protected
from survival.program import open_journal, work

_PR_CAPBSET_DROP, _CAP_SYS_NICE = 24, 23
#: The time for the last round.
_END_S = 120


@contextlib.contextmanager
def cpu_load(processes):
    """Keep processes spinning in separate sessions, which the kernel may schedule as groups."""
    with contextlib.ExitStack() as stack:
        for _ in range(processes):
            command = ["sh", "-c", "while :; do :; done"]
            process = subprocess.Popen(command, start_new_session=True, preexec_fn=before_exec())
            stack.callback(stack.enter_context(process).kill)
        yield


def forbid_raised_priorities():
    """Give the programs that this process starts the scheduling rights of an ordinary user."""
    for limit in (resource.RLIMIT_NICE, resource.RLIMIT_RTPRIO):
        resource.setrlimit(limit, (0, 0))
    if os.geteuid() == 0:
        assert ctypes.CDLL(None).prctl(_PR_CAPBSET_DROP, _CAP_SYS_NICE, 0, 0, 0) == 0


def run_job(seconds, nodes, load=8, **options):
    """Return the number of rounds, and the seconds that the longest step took."""
    with tempfile.NamedTemporaryFile() as file, Cluster(nodes, replicas=1, **options) as cluster:
        journal = open_journal(file.name, nodes, "w+")
        wait_protected(cluster)
        with cpu_load(load):
            alive = cluster.all(work, file.name, time.monotonic() + seconds, timeout=seconds + _END_S)
        assert alive == [list(range(nodes))] * nodes, f"living nodes were declared dead: {alive}"
        rounds = int(journal["last_round"][0])
        assert journal["counter"].max() == nodes * rounds, "the counter lost an update"
        return rounds, float(journal["longest_s"].max())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600, help="duration (default: 600)")
    parser.add_argument("--nodes", type=int, default=4, help="nodes of the job (default: 4)")
    parser.add_argument("--load", type=int, default=8, help="CPU-bound processes (default: 8)")
    parser.add_argument("--processors", type=int, default=2, help="processors that all share (default: 2)")
    parser.add_argument("--privileged", action="store_true", help="let the managers raise their priority")
    parser.add_argument("--tls", action="store_true", help="encrypt the links")
    options = parser.parse_args()
    if options.nodes < 2 or options.processors < 1 or not options.seconds > 0:
        parser.error("pass at least 2 nodes, 1 processor and a positive duration")
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: options.processors])
    if not options.privileged:
        forbid_raised_priorities()
    metadata = "etcd" if shutil.which("etcd") else None  # without it, node 0 is never declared dead
    rounds, longest_s = run_job(
        options.seconds, options.nodes, options.load, metadata=metadata, tls=options.tls
    )
    print(f"no node was declared dead in {rounds} correct rounds; the longest step took {longest_s:.2f} s")


if __name__ == "__main__":
    main()
