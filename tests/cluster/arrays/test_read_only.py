"""Arrays with a single writer, and objects that remote clients can only read."""

import copy
import ctypes
import errno
import io
import multiprocessing
import operator
import pickle
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dsm
from dsm.cli.status import render
from dsm.inspection import find_clusters
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.etcd import needs_etcd
from helpers.object_programs import call, serve
from helpers.waiting import wait_until

VALUES = np.arange(3000.0)[::-1].copy()
MODELS = {"sequential": None, "release": None, "bounded": 0.005}
STORES = [
    lambda a: operator.setitem(a, 0, 1),
    lambda a: operator.setitem(a.reshape(3, -1).T[5:], ..., 1),
    lambda a: operator.setitem(a.view("u1"), [1, 2], 1),
    lambda a: operator.iadd(a, 1),
    lambda a: np.add(VALUES, 1, out=a),
    lambda a: np.add(VALUES, 1, a),
    lambda a: np.cumsum(VALUES, out=a),
    lambda a: np.add.at(a, [0], 1),
    lambda a: np.copyto(a, 1),
    lambda a: np.copyto(dst=a, src=1),
    lambda a: a.sort(),
    lambda a: a.fill(1),
    lambda a: a.setflags(write=True),
    lambda a: setattr(a.flags, "writeable", True),
    lambda a: ctypes.memset(a.ctypes.data, 1, a.nbytes),
    lambda a: setattr(ctypes.c_double.from_address(a.ctypes.data), "value", 1),
    lambda a: dsm.attach().prefetch(a, write=True),
    lambda a: dsm.attach().pin(a),
    lambda a: dsm.attach().rehome(a),
    lambda a: dsm.attach().destroy(a),
]


@pytest.fixture(scope="module")
def job():
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def address(job):
    return job.workers[2].call(serve)


def refused(name):
    return pytest.raises(dsm.NotPermittedError, match=f"'{name}'.* read-only")


def try_stores(node, name):
    a = node.open(name)
    for store in STORES:
        with refused(name):
            store(a)
        assert np.array_equal(a, VALUES)


def create(node, name, writer=0):
    node.from_array(name, VALUES, writer=writer)


def one_rank_writes(node, model):
    a = node.array(model, len(VALUES), consistency=model, max_staleness=MODELS[model], writer=0)
    if node.rank == 0:
        assert type(a) is np.ndarray
        with ThreadPoolExecutor() as threads:
            threads.submit(np.copyto, a, VALUES).result()
    for rank in (1, 2):  # rank 1 goes first, while its node still has write access
        node.barrier()
        if node.rank == rank:
            try_stores(node, model)
    node.barrier()
    assert np.array_equal(a, VALUES)
    node.barrier()
    if node.rank == 0:
        a[0] = -1
    node.barrier()
    wait_until(lambda: a[0] == -1)


@pytest.mark.parametrize("model", MODELS)
def test_only_the_writer_changes_the_array(job, model):
    job.all(one_rank_writes, model)


def bypass_the_class(node):
    a = node.from_array("plain", VALUES, writer=0)
    plain = np.asarray(a)
    for store in (plain.sort, lambda: plain.setflags(write=True), lambda: np.add.at(plain, [0], 1)):
        with pytest.raises(ValueError, match=r"read-only|WRITEABLE"):
            store()
    for buffer in (a, memoryview(a), node.region("plain").buffer):
        with pytest.raises(TypeError):
            io.BytesIO(b"x").readinto(buffer)
    raw = (ctypes.c_char * a.nbytes).from_address(a.ctypes.data)
    with open("/dev/zero", "rb", buffering=0) as zeros, pytest.raises(OSError, match=f"{errno.EFAULT}"):
        zeros.readinto(raw)
    with node.pin(a, write=False), refused("plain"):
        ctypes.memset(raw, 1, a.nbytes)
    assert np.array_equal(a, VALUES)


def test_plain_views_buffers_and_system_calls_cannot_write(job):
    job.workers[1].call(bypass_the_class)


def compute(node):
    a = node.from_array("input", VALUES, writer=0)
    for function in (
        np.sort, np.zeros_like, np.array, copy.deepcopy, lambda x: x.copy(), lambda x: x + 1,
        lambda x: x[[1, 2]], lambda x: x.astype("f4"), lambda x: np.concatenate([x, x]), lambda x: x.sum(),
        lambda x: x @ x, lambda x: x.std(), lambda x: pickle.loads(pickle.dumps(x, 4)), repr,
        lambda x: np.array([1], like=x),
    ):  # fmt: skip
        assert type(function(a)) is type(function(VALUES))
        assert np.array_equal(function(a), function(VALUES))
    for private in (a.copy(), a[[0, 1]], a.repeat(2)):
        private += 1
        private[0] = 0


def test_copies_and_results_are_ordinary_arrays(job):
    job.workers[1].call(compute)


def load(node, path):
    node.save(path, node.from_array("saved", VALUES, writer=0))
    node.load(path, "loaded", writer=0)


def test_a_reader_that_arrives_first_fills_the_array_but_keeps_no_access(job, tmp_path):
    job.workers[2].call(load, tmp_path / "a.npy")
    for name in ("saved", "loaded"):
        job.workers[2].call(try_stores, name)


def task(a, name):
    node = dsm.attach()
    with refused(name):
        a[0] = 1
    try_stores(node, name)
    node.array(None, 1, writer=node.rank).fill(1)
    return a[1:]


def use_pool(node, method):
    a = node.from_array(method, VALUES, writer=node.rank)
    with multiprocessing.get_context(method).Pool(1) as pool:
        pool.apply_async(task, (a, method)).get(60)[0] = -1
    assert a[1] == -1


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_reference_is_writable_only_in_the_writer(job, method):
    job.workers[0].call(use_pool, method)


def fork(node):
    def child():
        for store in (a.sort, lambda: a.fill(1)):
            with refused("inherited"):
                store()
        assert np.array_equal(a, VALUES)

    a = node.from_array("inherited", VALUES, writer=0)
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(60)
    return process.exitcode


def test_a_forked_child_cannot_write_to_an_inherited_array(job):
    assert job.workers[0].call(fork) == 0


def misuse(node):
    for writer in (-1, 4, 2**70, True, "0", [0], 0.5):
        with pytest.raises(dsm.UsageError, match="writer"):
            node.array("invalid", 1, writer=writer)
    for writer in (None, node.rank):
        with pytest.raises(dsm.UsageError, match=f"exists with writer 0, not {writer}"):
            create(node, "kept", writer)
    with refused("kept"):
        node.destroy("kept")
    assert node.arrays()["kept"].writer == 0


def test_others_cannot_take_over_or_destroy_the_array(job):
    job.workers[0].call(create, "kept")
    job.workers[2].call(misuse)
    job.workers[0].call(call, "destroy", "kept")
    assert "kept" not in job.workers[2].call(call, "arrays")


def publish(node, name, wrapped=False):
    obj = node.wrap_object(node.array(name, 1, "i8")) if wrapped else node.new_object(1, "i8")
    obj.array[:] = 7
    node.publish(name, obj, remote_writes=False)
    return obj.handle()


def try_remote_stores(client, name):
    obj = client.need(name, 10)
    obj.array[:] = 0
    for store in (
        obj.push,
        lambda: (obj.pull(), obj.push()),  # this also discards the changes
        lambda: client.put(obj.handle(), bytes(8)).result(),
        lambda: client.fetch_add(obj.handle()).result(),
        lambda: client.compare_exchange(obj.handle(), 7, 0).result(),
        lambda: client.drop(name),
        lambda: client.publish("alias", obj),
        lambda: client.publish(name, client.wrap_object(b"x"), replace=True),
    ):
        with refused(name):
            store()
    assert client.need(name, 10).array[0] == 7


@pytest.mark.parametrize("wrapped", [False, True])
def test_an_object_can_be_read_only_for_remote_clients_alone(job, address, wrapped):
    handle = job.workers[0].call(publish, "result", wrapped)
    with dsm.connect(address) as client:
        try_remote_stores(client, "result")
    assert job.workers[3].call(call, "fetch_add", handle) == 7
    assert job.workers[3].call(call, "drop", "result")


def test_a_client_can_protect_only_its_own_objects(address):
    with dsm.connect(address) as creator, dsm.connect(address) as other:
        handle = publish(creator, "mine")
        try_remote_stores(other, "mine")
        assert creator.fetch_add(handle).result() == 7
        creator.publish("open", creator.new_object(1))
        with refused("open"):
            other.publish("open", other.need("open"), remote_writes=False)


def wrap(node):
    node.publish("window", node.wrap_object(node.array("wrapped", 1, writer=0)))


def test_wrapping_does_not_lend_out_the_access_of_the_writer(job, address):
    job.workers[0].call(wrap)
    with dsm.connect(address) as client, refused("wrapped"):
        client.need("window").push()


def test_status_shows_what_is_read_only(job):
    job.workers[0].call(create, "shown", 3)
    job.workers[0].call(publish, "shown")
    text = render(find_clusters(job.managers[0].socket).clusters[0])
    assert "read-only except for rank 3" in text
    assert "read-only for remote clients" in text


def destroy(node, name):
    node.destroy(name, force=True)
    return name in node.arrays()


@needs_etcd
def test_protection_outlives_the_writer_and_the_coordinator():
    with Cluster(3, replicas=1, metadata="etcd") as cluster:
        wait_protected(cluster)
        cluster.workers[0].call(create, "orphan")
        cluster.workers[0].call(publish, "orphan")
        kill_node(cluster, 0)
        cluster.workers[2].call(try_stores, "orphan")
        with dsm.connect(cluster.workers[2].call(serve)) as client:
            try_remote_stores(client, "orphan")
        assert not cluster.workers[2].call(destroy, "orphan")
