"""The self-checks for the internals of Python and numpy, and their fallbacks."""

import subprocess
import sys

import pytest

from dsm.cli.doctor import internals


def notes():
    """Leave out OpenSSL, which some builds of Python link statically."""
    return [each.text for each in internals.check() if each.verdict != "ok" and "OpenSSL" not in each.text]


def test_a_supported_python_passes_all_checks():
    assert notes() == []


@pytest.mark.parametrize(
    ("name", "target", "value"),
    [
        ("frames", "dsm.worker.compat.source_lines._VERSIONS", ()),
        ("multiprocessing", "multiprocessing.process.BaseProcess._bootstrap", lambda self: 0),
        ("thread pools", "concurrent.futures.thread.__name__", "renamed"),
        ("futures", "multiprocessing.pool.ApplyResult", object),
        ("array subscripts", "dsm.worker.arrays.numpy_subscripts._LOAD", 3),
        ("array allocation", "dsm.worker.compat.numpy_allocator._SLOT_NUMBERS", {5: 52}),
    ],
)
def test_a_changed_internal_is_reported_with_its_fallback(monkeypatch, name, target, value):
    monkeypatch.setattr(target, value)
    [note] = notes()
    assert note.startswith(f"the self-check for {name} failed, so ")


UNKNOWN_CHILD = """
import dsm, multiprocessing
from dsm.worker import exit_status as ending
ending.knows_multiprocessing = lambda: False
lock = dsm.attach().lock("lock")
child = multiprocessing.get_context("fork").Process(target=lock.acquire)
child.start()
child.join()
lock.acquire()
"""


def test_a_child_with_an_unknown_outcome_counts_as_dead(monkeypatch):
    monkeypatch.setenv("DSM_PRIVATE", "1")
    result = subprocess.run([sys.executable, "-c", UNKNOWN_CHILD], capture_output=True, text=True, timeout=60)
    assert "OwnerDiedError" in result.stderr


def test_the_doctor_names_what_an_engine_lacks(tmp_path, monkeypatch):
    (tmp_path / "ray.py").write_text("__version__ = '99'")
    (tmp_path / "distributed.py").write_text("import a_missing_module")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    command = [sys.executable, "-m", "dsm", "doctor", "--engines"]
    dask, ray = subprocess.check_output(command, text=True, timeout=60).splitlines()[-2:]
    assert "pip install 'dsm[dask]'" in dask and "which version 99 does not have" in ray
