"""Barriers that are lent to their nodes: they need few messages, and behave like any other barrier."""

from __future__ import annotations

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import dsm
from dsm._native import lib
from dsm.base.limits import BARRIER_STREAK
from dsm.base.types import JOB_BARRIER
from dsm.inspection import ask_status
from dsm.testing import Cluster
from dsm.worker.synchronization import barriers
from helpers.waiting import wait_until


def meet(node, name, parties, rounds=1, timeout=None):
    return [node.barrier(name, parties, timeout=timeout) for _ in range(rounds)]


class Group:
    """Workers that have met often enough for their barrier to be lent."""

    def __init__(self, cluster, ranks, name):
        self.cluster, self.name = cluster, name
        self.workers = [cluster.workers[rank] for rank in ranks]
        self.all(meet, BARRIER_STREAK)
        assert any(it.name == name for part in self.status() for it in part.lent)

    def status(self):
        return ask_status(self.cluster.managers[0].socket).nodes

    def start(self, worker, function, *arguments):
        return worker.start(function, self.name, len(self.workers), *arguments)

    def all(self, function, *arguments):
        futures = [self.start(worker, function, *arguments) for worker in self.workers]
        return [future.result() for future in futures]

    def waiting(self):
        return next(len(it.waiting) for part in self.status() for it in part.objects if it.name == self.name)

    def seat(self, workers):
        """Let these workers arrive one after the other."""
        futures = []
        for worker in workers:
            futures.append(self.start(worker, meet))
            wait_until(lambda: self.waiting() == len(futures))
        return futures

    def check_rounds(self, function=meet):
        for indices in zip(*self.all(function, 20), strict=True):
            assert sorted(indices) == list(range(len(self.workers)))


@pytest.fixture(params=[(2, 3), (0, 2, 1)], ids=["one node", "two nodes"])
def group(request, four):
    return Group(four, request.param, request.node.name)


def test_workers_of_one_node_meet_without_their_manager(four):
    group = Group(four, (2, 3), "alone")
    os.kill(four.managers[1].pid, signal.SIGSTOP)
    try:
        group.check_rounds()
    finally:
        os.kill(four.managers[1].pid, signal.SIGCONT)


def messages(node):
    return node.statistics().messages_out


def test_each_node_sends_one_message_per_round(four):
    group = Group(four, range(4), "counted")
    before = four.all(messages)
    group.all(meet, 100)
    sent = [after - count for after, count in zip(four.all(messages), before, strict=True)]
    # Concurrent tests of the command line ask every cluster on this machine for its status.
    assert all(100 <= count < 110 for count in sent), sent


@pytest.mark.parametrize("ranks", [(3, 2), (3, 2, 0)], ids=str)
def test_indices_follow_the_order_of_arrival_on_a_node(four, ranks):
    group = Group(four, ranks, str(ranks))
    futures = [*group.seat(group.workers[:-1]), group.start(group.workers[-1], meet)]
    first, second, *_ = (future.result() for future in futures)
    assert first < second


def test_another_worker_can_replace_a_party(group, four):
    futures = group.seat(group.workers[:-1])
    group.workers[-1] = next(worker for worker in four.workers if worker not in group.workers)
    futures.append(group.start(group.workers[-1], meet))
    assert sorted(future.result()[0] for future in futures) == list(range(len(futures)))
    group.check_rounds()


def time_out(node, name, parties):
    with pytest.raises(dsm.WaitTimeoutError):
        node.barrier(name, parties, timeout=0.01)


def be_interrupted(node, name, parties):
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        node.barrier(name, parties)


def be_interrupted_after_c(node, name, parties):
    def arrive_and_raise(party):
        lib.dsm_party_meet(party)
        raise KeyboardInterrupt

    with mock.patch.object(barriers, "_party_meet", arrive_and_raise), pytest.raises(KeyboardInterrupt):
        node.barrier(name, parties)


@pytest.mark.parametrize("stop_waiting", [time_out, be_interrupted, be_interrupted_after_c])
def test_a_party_that_stops_waiting_breaks_one_round(group, stop_waiting):
    *early, impatient, late = group.workers
    futures = group.seat(early)
    stopped = group.start(impatient, stop_waiting)
    if stop_waiting is be_interrupted:
        wait_until(lambda: group.waiting() == len(early) + 1)
        os.kill(impatient.pid, signal.SIGALRM)
    stopped.result()
    for future in (*futures, group.start(late, meet)):
        with pytest.raises(dsm.BrokenBarrierError, match="stopped waiting"):
            future.result()
    group.check_rounds()


def reset(node, name, parties):
    node.reset_barrier(name, parties)


def test_a_reset_ends_the_waits(group):
    futures = group.seat(group.workers[:-1])
    group.start(group.workers[-1], reset).result()
    for future in futures:
        with pytest.raises(dsm.BrokenBarrierError, match="reset the barrier"):
            future.result()
    group.check_rounds()


def meet_async(node, name, parties, rounds):
    async def run():
        return [await node.barrier_async(name, parties) for _ in range(rounds)]

    return asyncio.run(run())


def test_coroutines_meet(group):
    group.check_rounds(meet_async)


def meet_in_threads(node):
    with ThreadPoolExecutor(5) as pool:
        return list(pool.map(lambda _: node.barrier("crowd", 2), range(400)))


def test_more_threads_than_parties_meet_in_pairs(four):
    assert sorted(four.workers[2].call(meet_in_threads)) == [0] * 200 + [1] * 200


def exchange(node, name, parties):
    cells = node.array("cells", (2, parties), "i8", consistency="release")
    for step in range(1, 20):
        cells[step % 2, node.rank] = step
        node.barrier(name, parties)
        assert cells[step % 2].tolist() == [step] * parties


def replicate(node):
    node.array("replicated", 1, replicas=1)


def test_a_tree_barrier_adapts_to_a_release_region_and_to_replicas():
    with Cluster(nodes=2, workers=2) as cluster:
        group = Group(cluster, range(4), "steps")
        group.all(exchange)
        futures = group.seat(group.workers[:3])
        group.workers[3].call(replicate)
        futures.append(group.start(group.workers[3], meet))
        assert sorted(future.result()[0] for future in futures) == [0, 1, 2, 3]
        group.check_rounds()
        assert not any(part.lent for part in group.status())


def meet_all_ranks(node):
    node.barrier("once")
    node.barrier()


def test_only_the_barrier_of_the_job_is_lent_after_its_first_round():
    with Cluster(nodes=2) as cluster:
        cluster.all(meet_all_ranks)
        parts = ask_status(cluster.managers[0].socket).nodes
        assert {it.name for part in parts for it in part.lent} == {JOB_BARRIER}


def meet_around_a_release_region(node):
    meet(node, "renewed", 2, BARRIER_STREAK + 1)
    node.array("needs releases", 1, consistency="release")
    meet(node, "renewed", 2, BARRIER_STREAK - 1)


def test_a_loan_that_a_release_region_has_ended_is_renewed_at_once():
    with Cluster(nodes=2) as cluster:
        cluster.all(meet_around_a_release_region)
        parts = ask_status(cluster.managers[0].socket).nodes
        assert any(it.name == "renewed" for part in parts for it in part.lent)


def test_deaths_break_tree_barriers():
    with Cluster(nodes=2, workers=2) as cluster:
        for ranks, victim in ((0, 1), cluster.workers[1]), ((0, 2), cluster.managers[1]):
            (future,) = Group(cluster, ranks, str(ranks)).seat(cluster.workers[:1])
            os.kill(victim.pid, signal.SIGKILL)
            with pytest.raises(dsm.BrokenBarrierError, match="died"):
                future.result()
