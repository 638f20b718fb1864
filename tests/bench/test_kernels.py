"""The programs of `dsm bench kernels` compute correct results, and the benchmark notices if they do not."""

import argparse
import inspect
import signal

import msgspec
import pytest

from dsm.bench.harness.mpi import find_mpi
from dsm.bench.harness.rows import combine
from dsm.bench.kernels import loops, rows, serial
from dsm.bench.kernels.rewritten import REWRITTEN
from dsm.bench.kernels.running import KERNELS, run_shared
from dsm.cli import bench
from dsm.errors import DSMError, NodeLostError
from dsm.testing import Cluster
from helpers.kernels import SMALL
from helpers.matrix import EVERYTHING


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


def interrupt(_, nodes=None):
    raise KeyboardInterrupt


def run_bench(*words):
    parser = argparse.ArgumentParser()
    bench.add_arguments(parser)
    return bench.run(parser.parse_args(words))


def run_with_hook(node, name, consistency):
    steps = []
    return run_shared(node, name, consistency, *SMALL[name], steps.append), steps


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("name", KERNELS)
def test_a_kernel_is_correct_with_four_workers_and_reports_each_step(cluster, name, consistency):
    runs, steps = zip(*cluster.all(run_with_hook, name, consistency), strict=True)
    runs[0].check()
    ranks_per_step = 1 if name in ("tasks", "search") else 4
    assert sorted(step for each in steps for step in each) == sorted(
        [*range(SMALL[name][1])] * ranks_per_step
    )


@pytest.mark.parametrize("name", sorted(set(KERNELS) - {"buckets"}))
def test_the_check_notices_a_missing_step(cluster, name):
    size, steps = SMALL[name]
    run = cluster.all(run_shared, name, "sequential", size, steps, None, "short")[0]
    with pytest.raises(DSMError, match=f"{name} computed a wrong result"):
        msgspec.structs.replace(run, steps=steps + 1).check()


def test_without_mpi_the_rows_have_no_baseline_and_name_the_command_that_installs_it(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    monkeypatch.setattr("dsm.bench.harness.rows.ROUNDS", 1)
    monkeypatch.setitem(KERNELS, "stencil", KERNELS["stencil"]._replace(size=64, steps=3))
    measured = list(rows.ROWS["stencil"](lambda text: None))
    assert [row.row for row in measured] == [
        f"stencil{version}, {model}" for version in ("", " rewritten") for model in ("sequential", "release")
    ]
    for row in measured:
        assert row.value > 0 and (row.ratio, row.reached) == (None, None)
        assert "mpi4py is not installed; pip install 'dsm[bench]'" in row.note


def test_ctrl_c_ends_the_benchmark_and_keeps_the_finished_rows(monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(
        rows.ROWS, "stencil", lambda progress, nodes: [combine("finished", "ms", [2.0], [1.0])]
    )
    monkeypatch.setitem(rows.ROWS, "cg", interrupt)
    monkeypatch.setitem(rows.ROWS, "pagerank", lambda progress, nodes: pytest.fail("the benchmark went on"))
    file = tmp_path / "rows.json"
    assert bench.run(argparse.Namespace(rows=["kernels"], write=False, nodes=2, json=file)) == 130
    output, errors = capsys.readouterr()
    assert "finished" in output and "finished" in file.read_text()
    assert errors.endswith("dsm bench: interrupted during cg\n")


def test_ctrl_c_ends_a_worker_without_a_traceback(capfd):
    with Cluster(nodes=1) as cluster:
        with pytest.raises(NodeLostError):
            cluster.workers[0].call(interrupt)
        assert cluster.workers[0].process.wait(30) == -signal.SIGINT
    assert "Traceback" not in capfd.readouterr().err


def test_the_group_has_every_kernel():
    assert bench.GROUPS["kernels"] == list(KERNELS)


def test_a_row_that_is_named_twice_runs_once(monkeypatch):
    measured = []
    monkeypatch.setitem(rows.ROWS, "stencil", lambda progress, nodes: measured.append("stencil") or [])
    assert run_bench("Stencil", "stencil") == 0
    assert measured == ["stencil"]


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("name", KERNELS)
def test_a_rewritten_kernel_is_correct_with_four_workers(cluster, name, consistency):
    cluster.all(run_shared, name, consistency, *SMALL[name], None, "rewritten", True)[0].check()


@pytest.mark.parametrize("name", KERNELS)
def test_a_rewritten_kernel_is_no_longer_than_its_mpi_version(name):
    def lines(function):
        return len(inspect.getsourcelines(function)[0]) - bool(function.__doc__)

    assert lines(REWRITTEN[name]) <= lines(KERNELS[name].with_mpi)


def test_the_geometric_mean_needs_all_kernels():
    measured = [
        combine(f"{name} rewritten, release", "ms", [4 ** (i % 2)], [1]) for i, name in enumerate(KERNELS)
    ]
    (mean,) = rows.geometric_means(measured)
    assert (mean.value, mean.reached) == (pytest.approx(2), False)
    assert not list(rows.geometric_means(measured[1:]))


@pytest.mark.parametrize(
    ("nodes", "suffix", "goals"), [(2, "", [1.5, 1.5, 1.1, 1.1]), (4, ", 4 nodes", [None, 2.5, None, None])]
)
def test_only_the_geometric_means_have_goals(monkeypatch, tmp_path, nodes, suffix, goals):
    monkeypatch.setattr(rows, "find_mpi", lambda: ("mpirun", ""))
    monkeypatch.setattr(rows, "_run_with_dsm", lambda name, model, is_rewritten, nodes: 3.0 * nodes)
    monkeypatch.setattr(rows, "_run_with_mpi", lambda mpirun, name, nodes: nodes)
    monkeypatch.setattr(rows, "_checked_ms", float)
    monkeypatch.setattr("dsm.bench.harness.noise.other_load", lambda: 0.0)
    assert run_bench("kernels", "--nodes", str(nodes), "--json", str(tmp_path / "rows.json")) == 0
    measured = msgspec.json.decode((tmp_path / "rows.json").read_bytes())
    kernels, means = measured[:-4], measured[-4:]
    assert {(row["value"], row["floor"], row["target"]) for row in kernels} == {(3 * nodes, nodes, None)}
    assert [row["row"] for row in means] == [
        f"geometric mean, {version}{model}{suffix}"
        for version in ("", "rewritten, ")
        for model in ("sequential", "release")
    ]
    assert [(row["value"], row["target"]) for row in means] == [(pytest.approx(3), goal) for goal in goals]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("kernels --nodes 1", "--nodes is 1: pass a number from 2 to 64"),
        ("kernels --nodes 65", "--nodes is 65: pass a number from 2 to 64"),
        ("stencil lock --nodes 4", "cannot run 'lock' on 4 nodes: --nodes applies only to the kernels"),
    ],
)
def test_an_unusable_number_of_nodes_is_refused_before_any_measurement(words, text, capsys):
    assert run_bench(*words.split()) == 2
    output, errors = capsys.readouterr()
    assert not output and text in errors


@pytest.fixture(scope="module", params=[2, 3, 4, 8])
def separate_nodes(request):
    with Cluster(nodes=request.param) as cluster:
        yield cluster


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("name", KERNELS)
def test_both_versions_are_correct_on_any_number_of_nodes(separate_nodes, name, consistency):
    for is_rewritten in False, True:
        arguments = name, consistency, *SMALL[name], None, str(is_rewritten), is_rewritten
        separate_nodes.all(run_shared, *arguments)[0].check()


@pytest.mark.parametrize("ranks", [2, 3, 4, 8] if EVERYTHING else [3])
@pytest.mark.parametrize("name", KERNELS)
def test_the_mpi_version_is_correct_with_any_number_of_ranks(monkeypatch, name, ranks):
    mpirun, missing = find_mpi()
    if mpirun is None:
        pytest.skip(missing)
    size, steps = SMALL[name]
    monkeypatch.setitem(KERNELS, name, KERNELS[name]._replace(size=size, steps=steps))
    run = rows._run_with_mpi(mpirun, name, ranks)
    run.check()
    assert run.ranks == ranks


@pytest.mark.parametrize("name", serial.SERIAL)
def test_a_kernel_with_loops_has_fewer_lines_than_with_ranks(name):
    with_loops, with_ranks = loops.count_lines(name)
    assert with_loops < with_ranks
