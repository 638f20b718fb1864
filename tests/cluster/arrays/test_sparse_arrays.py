"""An array costs in proportion to its touched pages, whatever its size."""

import contextlib
import os
import signal
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.inspection import find_clusters
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.waiting import wait_until

NBYTES = 1 << 38
PLACES = range(0, NBYTES, NBYTES // 4)
#: A quarter of the minor faults that one pass over a table with a byte for each page would cause.
MAX_FAULTS = NBYTES // 4096 // 4096 // 4
MAX_GROWTH_KB = 32 << 10
MODELS = {"sequential": {}, "release": {}, "bounded": {"max_staleness": 0.5}}


def kilobytes(pid, name):
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{name}:")[2].split()[0])


def usage(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[7]), kilobytes(pid, "VmHWM")


@contextlib.contextmanager
def cheaply(cluster):
    """Check the minor faults and peak memory of the first two nodes."""
    pids = [process.pid for process in (*cluster.managers[:2], *cluster.workers[:2])]
    before = np.array([usage(pid) for pid in pids])
    yield
    growth = np.array([usage(pid) for pid in pids]) - before
    assert (growth < (MAX_FAULTS, MAX_GROWTH_KB)).all(), growth


def write(node, model):
    array = node.array(model, NBYTES, "u1", consistency=model, page_size=4096, **MODELS[model])
    for place in PLACES:
        array[place + node.rank] = 7
    node.barrier()
    if node.rank == 0:
        with node.pin(array[:1]):
            pass
        node.add_at(array, np.array([NBYTES - 1]), 3)
    node.barrier()


def check_saved(node, model, path):
    node.save(path, node.open(model))
    saved = np.load(path, mmap_mode="r")
    assert all((saved[place : place + node.size] == 7).all() for place in PLACES) and saved[-1] == 3
    assert os.stat(path).st_blocks * 512 < 64 << 20
    os.unlink(path)


def destroy(node, model):
    node.destroy(model)


@pytest.mark.parametrize(
    ("nodes", "replicas", "spills"), [(1, 0, False), (2, 0, False), (3, 1, False), (3, 1, True)]
)
def test_the_whole_life_of_a_sparse_array_is_cheap(nodes, replicas, spills, tmp_path):
    with Cluster(nodes, replicas=replicas, spill=tmp_path if spills else None) as cluster:
        worker, manager = cluster.workers[0], cluster.managers[0]
        address_space = kilobytes(manager.pid, "VmSize")
        for model in MODELS:
            with cheaply(cluster):
                cluster.all(write, model)
        with cheaply(cluster):
            (status,) = find_clusters(manager.socket).clusters
            assert [region.here > 0 for region in status.nodes[0].regions] == [True] * len(MODELS)
            cluster.add_node()
            if replicas:
                wait_protected(cluster)
        with cheaply(cluster):
            if nodes > 1:
                kill_node(cluster, 2)
            if replicas:
                wait_protected(cluster)
        for model in MODELS:
            with cheaply(cluster):
                worker.call(check_saved, model, tmp_path / "saved.npy")
            with cheaply(cluster):
                worker.call(destroy, model)
        wait_until(lambda: kilobytes(manager.pid, "VmSize") < address_space + (512 << 10))


def write_far(node):
    node.array("far", NBYTES, "u1", consistency="sequential", page_size=4096, home=1)[-1] = 7
    node.release()


def check_lost(node, path):
    array = node.open("far")
    with pytest.raises(dsm.PageLostError):
        int(array[-1])
    assert (node.page_table(array[NBYTES // 2 :][:1])["owner"] == -2).all()
    with pytest.raises(dsm.PageLostError):
        node.save(path, array[-(1 << 28) :])


def test_pages_of_a_lost_company_do_not_look_untouched_to_a_new_directory(tmp_path):
    with Cluster(5, replicas=1) as cluster:
        wait_protected(cluster)
        cluster.workers[3].call(write_far)
        for node in (3, 4):  # a company's leader and its backup
            cluster.managers[node].process.send_signal(signal.SIGSTOP)
        before = usage(cluster.managers[2].pid)[0]
        for node in (3, 4, 1):
            kill_node(cluster, node)
        cluster.workers[0].call(check_lost, tmp_path / "saved.npy")
        assert usage(cluster.managers[2].pid)[0] - before < 4 * MAX_FAULTS
