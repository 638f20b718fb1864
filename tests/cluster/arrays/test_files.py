"""`node.save` and `node.load`."""

from __future__ import annotations

import errno
import io
import os
import pickle
import shutil
import signal
import subprocess
import time
import warnings
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from dsm.worker.runtime import progress
from helpers.file_programs import (
    MODELS,
    load_array,
    modify_without_copy,
    negate_array,
    read_array,
    save_array,
)
from helpers.waiting import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:Stored array in format")

VALUES = np.arange(400_003)
ARRAYS = {
    "fortran": np.asfortranarray(VALUES[3:].reshape(800, 500)),
    "big-endian": VALUES.astype(">f4"),
    "structured": np.ones(9, np.dtype([("a", "u1"), ("b", ">i4", (2,)), ("c", "U3")], align=True)),
    "version 2": np.ones(2, [("x" * 70, "u1")]),
    "version 3": np.ones(2, [("温度", "f4")]),
    "dates": np.arange(5).astype("M8[s]"),
    "empty": np.ones((0, 3)),
    "no fields": np.zeros(3, []),
    "0-d": np.array(2.5),
}


@pytest.fixture(scope="module")
def workers():
    with Cluster(nodes=2) as cluster:
        yield cluster.workers


@pytest.fixture
def path(tmp_path):
    np.save(tmp_path / "a.npy", VALUES)
    return str(tmp_path / "a.npy")


def _negate_halves(workers, path, options=None):
    workers[0].call(load_array, path, options)
    workers[0].call(negate_array, path, np.s_[:200_000])
    workers[1].call(negate_array, path, np.s_[200_000:])


@pytest.mark.parametrize("kind", ARRAYS)
def test_numpy_reads_back_what_it_wrote(workers, path, kind):
    array = ARRAYS[kind]
    with open(path, "wb") as file:
        np.lib.format.write_array(file, array, (2, 0) if kind == "version 2" else None)
    workers[0].call(load_array, path)
    os.unlink(path)
    workers[1].call(save_array, path)
    np.testing.assert_array_equal(np.load(path), array, strict=True)
    assert np.load(path).flags.fnc == array.flags.fnc


@pytest.mark.parametrize("index", [np.s_[70_001:-5], np.s_[::-1], np.s_[None, ::2], np.s_[5:5]], ids=str)
def test_views_are_saved(workers, path, index):
    _negate_halves(workers, path)
    workers[0].call(save_array, path, index)
    assert np.array_equal(np.load(path), -VALUES[index])


def _sparse(node, path, options):
    node.array(path, 1 << 22, **options)[1 << 21] = 5
    node.release()


@pytest.mark.parametrize("options", MODELS[:4], ids=str)
def test_untouched_zeros_are_not_written(workers, path, options):
    workers[1].call(_sparse, path, options)
    assert workers[0].call(save_array, path) < 4 << 20
    assert np.flatnonzero(np.load(path)).tolist() == [1 << 21]


def test_every_rank_can_load_and_save_at_once(workers, path):
    for step in (load_array, save_array):
        for future in [worker.start(step, path) for worker in workers]:
            future.result()
    assert np.array_equal(np.load(path), VALUES)
    assert os.listdir(os.path.dirname(path)) == ["a.npy"]


def _bytes_of(save, value):
    save(file := io.BytesIO(), value)
    return file.getvalue()


REFUSED = {
    "npz archive": _bytes_of(np.savez, [1]),
    "a pickle": pickle.dumps([1]),
    "Python objects": _bytes_of(np.save, [None]),
    "truncated to": _bytes_of(np.save, [1])[:-1],
    "header is truncated": b"",
    "malformed": _bytes_of(np.save, [1]).replace(b"(1,)", b"(-1)"),
    "not a .npy": b"1,2,3",
}


@pytest.mark.parametrize("reason", REFUSED)
def test_other_files_are_refused(workers, tmp_path, reason):
    (tmp_path / "a").write_bytes(REFUSED[reason])
    with pytest.raises(dsm.UsageError, match=reason):
        workers[0].call(load_array, str(tmp_path / "a"))


def test_overwriting_the_file_in_place_does_not_change_the_array(workers, path):
    workers[0].call(load_array, path)
    np.save(path, -VALUES)
    assert np.array_equal(workers[1].call(read_array, path), VALUES)


@pytest.mark.parametrize("options", [["--no-create"], []], ids=["only the time", "opened for writing"])
def test_touching_the_file_does_not_change_the_array(workers, path, options):
    workers[0].call(load_array, path)
    subprocess.run(["touch", *options, path], check=True)
    assert np.array_equal(workers[1].call(read_array, path), VALUES)


def test_a_file_that_is_open_for_writing_is_copied(workers, path):
    mapped = np.load(path, mmap_mode="r+")
    workers[0].call(load_array, path)
    mapped[:] = 0
    assert np.array_equal(workers[1].call(read_array, path), VALUES)


def _patched(node, patch, function, *arguments):
    with patch():
        return function(node, *arguments)


def _invisible_files():
    """Make the worker name files that the managers do not find, as on a host with its own disks."""
    return mock.patch("os.fsencode", lambda path: f"{path}.absent".encode())


def _another_host():
    return mock.patch("dsm.system.processes.proc.host_identity", lambda: "another")


def _no_unnamed_files():
    return mock.patch("os.O_TMPFILE", os.O_DIRECTORY)


def _full_disk():
    return mock.patch("os.fsync", side_effect=OSError(errno.ENOSPC, "No space left on device"))


def _killed_before_commit():
    return mock.patch("os.fsync", lambda fd: os.kill(os.getpid(), signal.SIGKILL))


def test_nodes_need_no_common_file_system(workers, path):
    assert workers[0].call(_patched, _another_host, load_array, path) > 0
    _negate_halves(workers, path)
    assert workers[0].call(_patched, _invisible_files, save_array, path) > VALUES.nbytes
    assert np.array_equal(np.load(path), -VALUES)


def test_nodes_write_to_a_named_temporary_file_on_a_network_file_system(workers, path):
    _negate_halves(workers, path)
    assert workers[0].call(_patched, _no_unnamed_files, _patched, _another_host, save_array, path) < 1 << 20
    assert np.array_equal(np.load(path), -VALUES)


def test_a_failed_save_leaves_only_the_old_file(workers, path):
    _negate_halves(workers, path)
    with pytest.raises(OSError, match=r"No space.*a\.npy"):
        workers[0].call(_patched, _no_unnamed_files, _patched, _full_disk, save_array, path)
    assert np.array_equal(np.load(path), VALUES)
    assert os.listdir(os.path.dirname(path)) == ["a.npy"]


@pytest.mark.parametrize("options", MODELS, ids=str)
def test_stores_reach_the_file_only_when_the_nodes_save_them(workers, path, options):
    assert workers[0].call(load_array, path, options) == 0
    _negate_halves(workers, path, options)
    assert np.array_equal(np.load(path), VALUES)
    assert workers[0].call(save_array, path) < 1 << 20
    assert np.array_equal(np.load(path), -VALUES)


@pytest.mark.parametrize("options", MODELS, ids=str)
def test_a_modification_without_warning_is_an_error(workers, path, options):
    workers[0].call(load_array, path, options)
    modify_without_copy(path)
    with pytest.raises(dsm.ClosedError, match="is modified"):
        workers[1].call(read_array, path)


def test_deaths_leave_a_complete_file(path):
    with Cluster(nodes=3) as cluster:
        first, second, last = cluster.workers
        first.call(load_array, path, {"consistency": "release", "replicas": 1})
        last.call(negate_array, path, np.s_[::1000])
        cluster.managers[2].process.kill()
        first.call(save_array, path)
        with pytest.raises(dsm.NodeLostError):
            second.call(_patched, _killed_before_commit, save_array, path, np.s_[1:])
    assert np.array_equal(np.load(path), np.where(VALUES % 1000, VALUES, -VALUES))
    assert os.listdir(os.path.dirname(path)) == ["a.npy"]


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_is_shown_only_on_a_terminal(monkeypatch, capfd, is_terminal):
    monkeypatch.setattr(progress, "_DELAY_S", 0)
    monkeypatch.setattr(os, "isatty", lambda fd: is_terminal)
    progress.ProgressBar("saving", "data/a.npy", 4096).advance(1024)
    assert ("saving a.npy [#####  " in capfd.readouterr().err) == is_terminal


def _warnings_of(node, method, *arguments):
    with warnings.catch_warnings(record=True, action="always") as caught:
        getattr(node, method)(*arguments)
    assert all((each.category, each.filename) == (RuntimeWarning, __file__) for each in caught)
    return "\n".join(str(each.message) for each in caught)


@pytest.mark.parametrize("values", [VALUES, VALUES[:4]], ids=["on demand", "copied"])
def test_loading_another_file_under_an_existing_name_is_refused(workers, tmp_path, values):
    jan, feb, link = (str(tmp_path / f"{name}.npy") for name in ("jan", "feb", "link"))
    np.save(jan, values)
    np.save(feb, -values)
    os.symlink(jan, link)
    assert workers[0].call(_warnings_of, "load", jan, jan) == ""
    assert workers[1].call(_warnings_of, "load", link, jan) == ""
    with pytest.raises(dsm.UsageError, match=f"cannot load {feb!r}.*values from {jan!r}"):
        workers[1].call(_warnings_of, "load", feb, jan)
    assert np.array_equal(workers[1].call(read_array, jan), values)


def test_loading_a_changed_file_is_refused_unless_it_is_on_another_host(workers, path):
    workers[0].call(load_array, path)
    os.utime(path, (1, 1))
    with pytest.raises(dsm.UsageError, match="an earlier version"):
        workers[1].call(_warnings_of, "load", path, path)
    assert workers[1].call(_patched, _another_host, _warnings_of, "load", path, path) == ""


def test_loading_under_the_name_of_a_created_array_is_refused(workers, path):
    workers[0].call(_warnings_of, "array", path, VALUES.shape, VALUES.dtype)
    with pytest.raises(dsm.UsageError, match=r"values from node\.array"):
        workers[1].call(_warnings_of, "load", path, path)


@pytest.mark.parametrize(
    ("name", "warns"), [("a.npz", True), ("a.CSV", True), ("a.npy", False), ("a.1", False)]
)
def test_saving_with_the_suffix_of_another_format_warns(workers, tmp_path, name, warns):
    assert ("despite its suffix" in workers[0].call(_warnings_of, "save", tmp_path / name, [1])) == warns
    assert np.load(tmp_path / name).tolist() == [1]


def save_with_a_stale_copy(node, path):
    array = node.array("stale", 100_000, consistency="bounded", max_staleness=60)
    for value in 1, 2:
        if node.rank == 1:
            array[:] = value
        node.barrier()
        array.sum()
        node.barrier()
    if node.rank == 0:
        node.save(path, array)


def test_the_file_of_a_bounded_array_has_the_latest_values(tmp_path):
    with Cluster(nodes=2) as cluster:
        cluster.all(save_with_a_stale_copy, tmp_path / "a.npy")
    assert (np.load(tmp_path / "a.npy") == 2).all()


@pytest.fixture
def mounted(path, tmp_path_factory):
    """The same file through FUSE, which grants leases that writers of `path` do not break."""
    if not shutil.which("bindfs"):
        pytest.skip("needs bindfs")
    folder, name = os.path.split(path)
    mount = tmp_path_factory.mktemp("mount")
    with subprocess.Popen(["bindfs", "-f", "--no-allow-other", folder, mount]) as daemon:
        try:
            wait_until(lambda: (mount / name).exists() or daemon.poll() is not None)
            if daemon.returncode is not None:
                pytest.skip("this user cannot mount a FUSE file system")
            yield str(mount / name)
        finally:
            daemon.terminate()


def _read_then_rewrite(node, name, path):
    """Read the rest of the array immediately, while FUSE still has the file's old status."""
    array = node.load(name, name)
    first = int(array[1])
    with open(path, "r+b") as file:
        np.save(file, -VALUES)
    try:
        return first, int(array[-1])
    except dsm.ClosedError as error:
        return str(error)


@pytest.mark.parametrize("age_s", [0, 60])
def test_a_writer_that_breaks_no_lease_does_not_mix_two_versions(path, mounted, age_s):
    os.utime(path, (time.time() - age_s,) * 2)
    with Cluster(nodes=1) as cluster:
        result = cluster.workers[0].call(_read_then_rewrite, mounted, path)
    assert result == (1, VALUES[-1]) or "is modified" in result
