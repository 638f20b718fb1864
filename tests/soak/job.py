"""Runs the soak's steps in rounds, on two lasting nodes that other workers and nodes visit."""

from __future__ import annotations

import os
import time
from array import array
from collections import defaultdict
from functools import partial

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import wait_protected
from helpers.waiting import wait_until
from soak import growth, program

#: For the `ForkServer` that starts the job's processes.
MODULES = ("soak.small_caches", "soak.program")
#: Node numbers are not reused, and each one lengthens the vector times.  A run spreads these visits evenly.
_VISITING_NODES = MAX_REPLICATED_NODES - 2
#: Rounds between the visits of workers, and the fewest between those of nodes.
_VISIT_ROUNDS = 5
_PROGRESS_S = 30


def _count_nodes(node):
    return len(node.nodes)


class Soak:
    """A context manager for one job.  All its processes share one processor."""

    def __init__(self, replicas: int = 0) -> None:
        #: Times the operations, in seconds.
        self.clock = time.perf_counter
        self._replicas = replicas
        self._cpus = {max(os.sched_getaffinity(0))}
        self._cluster = Cluster(2, 0, cpus=self._cpus, replicas=replicas)
        self.rounds = 0
        #: Process -> quantity -> its value after each round.
        self._samples = defaultdict(lambda: defaultdict(partial(array, "d")))
        #: Operation -> the seconds that it took each time, and those of the reference just before.
        self._times = defaultdict(lambda: (array("d"), array("d")))

    def __enter__(self) -> Soak:
        return self

    def __exit__(self, *_) -> None:
        self._cluster.close()

    def run(
        self, seconds: float, steps=program.STEPS, rounds: int = growth.MIN_SAMPLES, visits: bool = True
    ) -> None:
        """Run for at least this long, and at least this many rounds."""
        cluster = self._cluster
        processes = {f"manager {each.node}": each.pid for each in cluster.managers}
        for rank, manager in enumerate(cluster.managers):
            cluster.workers.append(Worker(manager.socket, rank, 3, self._cpus))
            processes[f"worker {rank}"] = cluster.workers[rank].pid
        cluster.all(program.prepare)
        start, reports = time.monotonic(), 0
        while (elapsed := time.monotonic() - start) < seconds or self.rounds < rounds:
            for step in steps:
                self._time(step.__name__, partial(cluster.all, step, self.rounds))
            for name, pid in processes.items():
                for quantity, value in growth.measure(pid).items():
                    self._samples[name][quantity].append(value)
            if visits and self.rounds % _VISIT_ROUNDS == 0:
                self._time("worker visits", partial(self._visit, cluster.managers[self.rounds % 2]))
                if len(cluster.managers) - 2 < _VISITING_NODES * elapsed / max(seconds, elapsed):
                    self._time("node visits", self._visit_with_node)
            self.rounds += 1
            if elapsed >= reports * _PROGRESS_S:
                reports += 1
                self._print_progress(elapsed)

    def processor_time(self) -> float:
        """Return the seconds for which the lasting processes have run."""
        lasting = [*self._cluster.managers[:2], *self._cluster.workers]
        return sum(time.clock_gettime(~each.pid << 3 | 2) for each in lasting)  # as clock_getcpuclockid does

    def _time(self, name, operation) -> None:
        start = self.clock()
        self._cluster.all(program.reference, 0)
        middle = self.clock()
        operation()
        times, references = self._times[name]
        times.append(self.clock() - middle)
        references.append(middle - start)

    def _visit(self, manager) -> None:
        worker = Worker(manager.socket, 2, 3, self._cpus)
        try:
            worker.call(program.visit)
        finally:
            worker._end()

    def _visit_with_node(self) -> None:
        manager = self._cluster.add_node()
        self._visit(manager)
        if self._replicas:
            wait_protected(self._cluster)
        manager.end()
        wait_until(lambda: self._cluster.all(_count_nodes) == [2, 2], 60, "the node has left")

    def _print_progress(self, elapsed: float) -> None:
        totals = (
            f"{sum(each[name][-1] for each in self._samples.values()):.0f} {name}"
            for name in growth.TOLERANCES
        )
        print(f"{elapsed:5.0f} s, round {self.rounds}: {', '.join(totals)}", flush=True)

    def report(self) -> list[str]:
        """Print a table for each process and one for the operations; return the rows that grow."""
        grown = []

        def row(title, name, found, digits, grows):
            print(f"  {name:16}" + "".join(f"{it:10.{digits}f}" for it in found) + "  GROWS" * grows)
            if grows:
                grown.append(f"{title}: {name}")

        heading = f"{'early':>10}{'middle':>10}{'late':>10}"
        for process, quantities in self._samples.items():
            print(f"\n{process:18}{heading}")
            for name, series in quantities.items():
                found = growth.levels(series)
                row(process, name, found, 0, growth.rises(found, growth.TOLERANCES[name]))
        print(f"\n{'time in ms':18}{heading}")
        for name, (times, references) in self._times.items():
            if len(times) >= growth.MIN_SAMPLES:
                found = [1000 * it for it in growth.levels(times)]
                row("time", name, found, 2, growth.slows_down(times, references))
        verdict = f"growth in {'; '.join(grown)}" if grown else "no growth"
        print(f"\n{self.rounds} rounds, {len(self._cluster.managers) - 2} visiting nodes: {verdict}")
        return grown
