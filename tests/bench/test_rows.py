"""Rows of `dsm bench`; each is measured once, with little work, because the results do not matter here."""

from __future__ import annotations

import argparse
import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dsm.bench import GROUPS, ROWS
from dsm.bench.arrays import whole
from dsm.bench.faults.steps import Activity, Moment, divide
from dsm.bench.harness import noise
from dsm.bench.harness.mpi import find_mpi
from dsm.bench.harness.rows import BenchRow, combine, format_table
from dsm.bench.jobs import programs, starting
from dsm.cli import bench
from dsm.errors import DSMError, UsageError
from helpers.matrix import EVERYTHING

KEYS = ["row", "value", "unit", "floor", "ratio", "target", "spread", "pager", "fabric", "placement"]
KEYS += ["messages", "bytes", "note", "ratio_range"]


def run_bench(*arguments):
    parser = argparse.ArgumentParser()
    bench.add_arguments(parser)
    return bench.run(parser.parse_args(arguments))


def test_value_baseline_and_ratio_are_medians_of_the_rounds():
    row = combine("x", "us", [10.0, 30.0, 24.0], [10.0, 10.0, 12.0], target=2.0)
    assert (row.value, row.baseline, row.ratio) == (24.0, 10.0, 2.0)
    assert row.spread == pytest.approx(0.2)
    assert row.ratio_range == (1.0, 3.0)
    assert row.reached


def test_a_target_of_1_allows_for_the_spread_of_the_baseline():
    def row(ratio):
        return BenchRow("hit", ratio, "ms", 1.0, ratio, 1.0, 0.1)

    assert row(1.09).reached
    assert not row(1.11).reached
    assert not BenchRow("fault", 2.05, "us", 1.0, 2.05, 2.0, 0.1).reached
    assert not BenchRow("sharing", 0.5, "messages", 1.0, 0.5, 0.05, 0.9).reached


def test_without_a_baseline_the_target_is_for_the_value():
    assert BenchRow("metadata", 12.0, "B/page", target=16.0).reached
    assert not BenchRow("metadata", 17.0, "B/page", target=16.0).reached
    assert BenchRow("atomic", 1.0, "us", 1.0, 1.0, None, 0.0).reached is None


def test_the_table_has_a_line_for_each_row():
    rows = [combine("a", "us", [1.0], [1.0]), BenchRow("metadata", 12.0, "B/page", target=16.0)]
    lines = format_table(rows).splitlines()
    assert len(lines) == 2 + len(rows)
    assert lines[-1].endswith("reached")


def test_the_table_omits_empty_columns():
    row = BenchRow("x", 1.0, "ms")
    assert "messages" not in format_table([row])
    counted = BenchRow("y", 1.0, "ms", messages=7, bytes=3 << 20, note="no baseline: why")
    head, _, first, second = format_table([row, counted]).splitlines()
    assert head.split() == ["row", "placement", "value", "unit", "messages", "MiB"]
    assert first.split() == ["x", "unpinned", "1", "ms"]
    assert second.split() == ["y", "unpinned", "1", "ms", "7", "3.00", "no", "baseline:", "why"]


def test_the_notice_names_only_the_rows_with_other_load():
    assert noise.notice({"fault": 0.05, "lock": 0.1}, 2) == ""
    assert "1.5 of 2 processors just before or after lock." in noise.notice({"fault": 0.05, "lock": 1.5}, 2)


def test_the_steps_add_up_to_the_fault_even_if_a_call_is_preempted():
    timeline = [
        Moment(500, 2, Activity.SEND, 0),  # before the fault
        Moment(2000, 2, Activity.SEND, 0),
        Moment(5000, 1, Activity.SWITCH, 0),
        Moment(6000, 2, Activity.CODE, 4144),
    ]
    steps = divide(timeline, [(1000, 9000)], {1: "worker 0", 2: "manager 1"})
    assert steps["manager 1: send DATA"] == [3, 1, 4144]
    assert steps["total"] == [8, 2, 4144]


def test_a_missing_compiler_is_explained(monkeypatch, tmp_path):
    monkeypatch.setenv("CC", str(tmp_path / "cc"))
    with pytest.raises(UsageError, match="Install a C compiler, or set CC"):
        next(importlib.import_module("dsm.bench.faults.topology").ROWS["topology"](print))


def test_every_row_is_in_the_module_that_is_listed():
    for module in set(ROWS.values()):
        rows = importlib.import_module(f"dsm.bench.{module}").ROWS
        assert set(rows) == {row for row, place in ROWS.items() if place == module}
    omitted = set(ROWS) ^ {row for rows in GROUPS.values() for row in rows}
    assert omitted == ({"large", "start-hosts"} if os.geteuid() else {"large"})


def test_an_unknown_row_is_refused():
    done = subprocess.run(
        [sys.executable, "-m", "dsm", "bench", "hit", "flight"], timeout=60, capture_output=True, text=True
    )
    assert done.returncode == 2
    assert done.stderr.startswith("dsm bench: unknown row 'flight'. The groups are basic, ")


def test_a_row_without_its_peer_has_a_note_and_no_target():
    row = combine("stencil", "ms", [2.0, 1.0, 3.0], [], target=1.15, missing="no baseline")
    assert (row.value, row.ratio, row.reached, row.note) == (2.0, None, None, "no baseline")


@pytest.mark.parametrize("name", sorted(programs.PLACED))
def test_the_options_of_a_measured_example_exist(name):
    text = Path(programs.find_example(name)).read_text()
    assert [word for word in programs.PLACED[name] if word.startswith("--") and f'"{word}"' not in text] == []


def test_a_missing_example_is_explained(tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "_DATA_ROOT", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="Reinstall dsm"):
        programs.find_example("kmeans")
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples" / "kmeans.py").touch()
    assert programs.find_example("kmeans") == str(tmp_path / "examples" / "kmeans.py")


def test_an_example_that_fails_is_reported_without_a_traceback(monkeypatch, capsys):
    monkeypatch.setattr(programs, "find_example", lambda name: "/nowhere/example.py")
    assert run_bench("sort") == 1
    assert capsys.readouterr().err.startswith("dsm bench: sort: ")


def test_a_program_that_does_not_end_is_reported_without_a_traceback(monkeypatch, capsys):
    monkeypatch.setattr(programs, "_TIMEOUT_S", 0.001)
    assert run_bench("sort") == 1
    assert "timed out" in capsys.readouterr().err


@pytest.mark.parametrize("result", [[1.0, 2.001], [1.0, None], [1.0]])
def test_a_result_that_differs_from_numpys_is_refused(result):
    with pytest.raises(DSMError, match=r"heat with dsm\.numpy differs"):
        whole.check("dsm.numpy", {"heat": (1.0, result)}, {"heat": (1.0, [1.0, 2.0])})


def test_without_dask_numpy_is_the_only_baseline(monkeypatch):
    run = dict.fromkeys(whole.whole_programs.PROGRAMS, (1.0, [1.0]))
    monkeypatch.setitem(sys.modules, "distributed", None)
    monkeypatch.setattr(whole, "_run", {"numpy": run, "dsm.numpy": run}.__getitem__)
    *_, mean, last = whole.ROWS["numpy"](print)
    assert (mean.row, mean.value) == ("geometric mean against numpy", 1)
    assert last.baseline is None and "pip install 'dsm[dask]'" in last.note


#: One of the programs is enough: they differ only in their options.  The last test measures `hit`.
MEASURED = [name for name in ROWS if name == "sort" or name not in ("hit", *programs.OPTIONS)]


@pytest.fixture(scope="module")
def unbuilt_clone(tmp_path_factory):
    """A directory whose package dsm cannot be imported."""
    package = tmp_path_factory.mktemp("clone") / "dsm"
    package.mkdir()
    (package / "__init__.py").write_text("raise ImportError('this clone is not built')")
    return package.parent


@pytest.fixture(scope="module")
def small_rows(unbuilt_clone):
    """One process for all rows, because starting it takes longer than most of them."""
    command = [sys.executable, Path(__file__).with_name("small_rows.py"), "full" if EVERYTHING else "quick"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=unbuilt_clone, stdin=pipe, stdout=pipe, text=True) as process:
        yield process
        try:
            process.communicate(timeout=30)
        finally:
            process.kill()


@pytest.mark.parametrize("name", MEASURED)
@pytest.mark.timeout(300)  # it computes for up to a minute
def test_every_row_can_be_measured_in_an_unbuilt_clone(name, small_rows):
    if name == "dashboard":
        pytest.importorskip("aiohttp")
    if name == "start-hosts" and starting.missing_hosts():
        pytest.skip(starting.missing_hosts())
    print(name, file=small_rows.stdin, flush=True)
    rows = json.loads(small_rows.stdout.readline())
    assert isinstance(rows, list), rows
    assert rows
    assert all(row["value"] > 0 for row in rows)
    assert all(row["floor"] is None or row["floor"] > 0 for row in rows)
    if name in GROUPS["kernels"] and find_mpi()[0]:
        assert all(row["floor"] for row in rows), "the MPI version did not run"
    if name == "numpy" and not whole.missing_dask():
        assert rows[-1]["row"] == "geometric mean against Dask"


@pytest.mark.parametrize("name", [".", "missing/rows.json"])
def test_a_json_file_that_cannot_be_written_is_refused_before_any_measurement(name, tmp_path, capsys):
    assert run_bench("hit", "--json", str(tmp_path / name)) == 2
    out, err = capsys.readouterr()
    assert not out and err.startswith(f"dsm bench: cannot write {tmp_path / name}")


def test_json_has_the_promised_keys(unbuilt_clone, tmp_path):
    file = tmp_path / "rows.json"
    command = [sys.executable, "-P", "-m", "dsm", "bench", "hit", "--json", str(file)]
    subprocess.run(command, cwd=unbuilt_clone, check=True, timeout=60, capture_output=True)
    rows = json.loads(file.read_text())
    assert rows and all(list(row) == KEYS and row["value"] > 0 and row["floor"] > 0 for row in rows)
