"""One job with one replica, whose nodes fail until two of the original ones are left."""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile
import time
import uuid
from random import Random

from dsm import NodeLostError, PageTimeoutError
from dsm.testing import Cluster
from dsm.testing.network import Network
from helpers.companies import kill_node, node_statuses, wait_protected
from helpers.processes import END_S, processes_marked
from helpers.waiting import wait_until, wait_value
from survival.program import open_journal, work

MARK = "DSM_TEST_SURVIVAL_MARK"
#: Nodes that may join during a job.
SPARES = 2
KILLS = ("kill manager", "kill host")
STOPS = ("stop briefly", "stop")
CUTS = ("cut briefly", "cut")


class SurvivalJob:
    """A cluster, its program and its failures; `kinds` are the failures to choose from."""

    def __init__(self, seed, nodes, kinds, etcd):
        self._random = Random(seed)
        self._nodes, self._kinds, self._etcd = nodes, kinds, etcd
        #: Nodes that have not been declared dead.
        self._live = set(range(nodes))

    def run(self):
        """Yield ``(kind, node, longest wait of a survivor in seconds)`` for each failure."""
        os.environ[MARK] = mark = uuid.uuid4().hex
        with contextlib.ExitStack() as stack:
            stack.callback(os.environ.pop, MARK)
            path = stack.enter_context(tempfile.NamedTemporaryFile(prefix="dsm-survival-")).name
            self._journal = open_journal(path, self._nodes, "w+")
            self._network = (
                stack.enter_context(Network(self._nodes + SPARES)) if "cut" in self._kinds else None
            )
            metadata = "etcd" if self._etcd else None
            self._cluster = stack.enter_context(
                Cluster(self._nodes, replicas=1, network=self._network, metadata=metadata)
            )
            self._futures = [worker.start(work, path) for worker in self._cluster.workers]
            self._wait_for_progress()
            while len(self._ranks) > 2:
                yield self._fail()
            self._finish()
        wait_until(lambda: not processes_marked(MARK, mark), END_S, "no process of the job remains")

    @property
    def _ranks(self):
        return sorted(node for node in self._live if node < self._nodes)

    def _fail(self):
        random, cluster = self._random, self._cluster
        if len(cluster.managers) < self._nodes + SPARES and random.random() < 0.15:
            self._live.add(cluster.add_node().node)
        wait_protected(cluster)
        kind = random.choice(self._kinds)
        node = random.choice(sorted(self._live - (set() if self._etcd else {0})))
        time.sleep(random.uniform(0, 0.05))  # so that the failure hits any step of a round
        self._journal["longest_s"] = 0
        try:
            (self._kill if kind in KILLS else self._stop if kind in STOPS else self._cut)(kind, node)
            self._wait_for_progress()
        except Exception as error:
            error.add_note(f"after: {kind}, node {node}; live nodes {sorted(self._live)}")
            raise
        return kind, node, float(self._journal["longest_s"][self._ranks].max())

    def _kill(self, kind, node):
        if kind == "kill host" and node < self._nodes:
            self._cluster.workers[node].kill()
        kill_node(self._cluster, node)
        self._live.remove(node)

    def _stop(self, kind, node):
        process = self._cluster.managers[node].process
        process.send_signal(signal.SIGSTOP)
        if kind == "stop":
            self._live.remove(node)
            self._wait_for_progress()
        else:
            time.sleep(self._random.uniform(0.05, 0.5))
        process.send_signal(signal.SIGCONT)
        if kind == "stop":
            process.wait(60)

    def _cut(self, kind, node):
        ends = (node, self._random.choice(sorted(self._live - {node})))
        self._network.cut(*ends)
        if kind == "cut":  # the cluster chooses which end to drop
            self._live -= set(ends)
            self._wait_for_progress()
            witness = self._cluster.managers[min(self._live)]
            kept = wait_value(lambda: _single(_members(witness) & set(ends)), 60, "one end is dropped")
            self._live |= kept
        else:
            time.sleep(self._random.uniform(0.05, 0.4))
        self._network.heal()
        for end in set(ends) - self._live:
            self._cluster.managers[end].process.wait(60)

    def _wait_for_progress(self):
        rounds = self._journal["round"]
        goal = rounds.max() + 3

        def reached():
            for rank in self._ranks:
                with contextlib.suppress(PageTimeoutError):  # it is still running
                    self._futures[rank].result(0)
            return rounds[self._ranks].min() >= goal

        wait_until(reached, 60, f"ranks {self._ranks} reach round {goal}")

    def _finish(self):
        self._journal["last_round"][0] = self._journal["round"].max() + 20
        for rank, future in enumerate(self._futures):
            if rank in self._live:
                assert future.result() == self._ranks
            else:
                with contextlib.suppress(NodeLostError):
                    raise AssertionError(f"rank {rank} of a dead node returned {future.result()}")


def _members(manager):
    return {node for each in node_statuses(manager) for node in each.members}


def _single(nodes):
    return nodes if len(nodes) == 1 else None
