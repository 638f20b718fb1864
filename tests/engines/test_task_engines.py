"""`dsm.dask` and `dsm.ray` with the real engines.  The client is on alpha, and the scheduler on beta."""

import importlib.util
import os
import subprocess
import sys

import pytest

from helpers.documentation import ROOT
from helpers.hosts import engines_only, private_hosts
from helpers.other_python import other_python

pytestmark = pytest.mark.timeout(175)
both = pytest.mark.parametrize("engine", ["dask", "ray"])


def run(engine, program, **faults):
    """Run a function of `helpers.task_programs` as the engine's client."""
    if not importlib.util.find_spec({"dask": "distributed"}.get(engine, engine)):
        pytest.skip(f"needs dsm[{engine}]")
    with private_hosts(3, **faults) as hosts:
        log = hosts.home / "engine.log"
        log.touch()
        variables = {"PYTHONPATH": str(ROOT / "tests"), "DASK_TEMPORARY_DIRECTORY": str(hosts.home)}
        command = [*hosts.command(0), sys.executable, "-m", "helpers.task_programs", engine, program]
        try:
            subprocess.run(command, env=os.environ | variables, cwd=hosts.home, timeout=170, check=True)
        finally:
            print(log.read_text()[-5000:])


@pytest.mark.parametrize("engine", ["dask", pytest.param("ray", marks=engines_only)])
def test_the_three_programs_and_references_work_on_a_lossy_network(engine):
    run(engine, "three_programs", latency_s=0.001, loss=0.01)


@engines_only
@both
def test_the_settings_of_the_client_apply_and_tasks_synchronize_release_arrays(engine):
    run(engine, "settings")


@engines_only
@both
def test_with_replicas_nodes_join_die_and_leave_while_a_task_runs(engine):
    run(engine, "hosts_come_and_go")


@engines_only
@both
def test_an_array_outlives_the_worker_that_created_it(engine):
    run(engine, "data_outlives_workers")


@engines_only
@both
def test_a_failed_access_in_the_last_statement_fails_the_task(engine):
    run(engine, "failed_access")


@engines_only
@both
def test_a_worker_that_cannot_reach_the_cluster_names_its_host_and_the_address(engine):
    run(engine, "unreachable")


@engines_only
@both
def test_an_engine_runs_the_example_after_clients_that_died_failed_or_closed(engine):
    run(engine, "clients_in_turn")


@engines_only
@both
def test_the_example_has_no_race(engine, monkeypatch, capfd):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    run(engine, "example_on_two_hosts")
    assert capfd.readouterr().out.count("no race found") == 1


@pytest.mark.parametrize("engine", ["dask", pytest.param("ray", marks=engines_only)])
def test_the_client_reports_a_race_between_tasks(engine, capfd):
    with pytest.raises(subprocess.CalledProcessError) as failure:
        run(engine, "racing_tasks")
    assert capfd.readouterr().err.count("race in array 'hits', element [0]") == 1
    assert failure.value.returncode == 66


@engines_only
def test_dask_neither_reads_nor_counts_shared_pages():
    run("dask", "large_arrays")


@engines_only
@both
def test_the_example_starts_its_own_workers(engine):
    run(engine, "local_example")


@engines_only
def test_registering_fails_if_the_first_node_is_stopped_and_a_dead_scheduler_ends_the_cluster():
    run("dask", "stopped_and_killed")


@engines_only
@both
def test_64_threads_on_two_hosts_write_the_columns_of_one_matrix(engine):
    run(engine, "threaded_writers")


@engines_only
def test_a_hook_can_be_reused_and_a_dead_ray_head_ends_the_cluster():
    run("ray", "hook_reused_and_head_killed")


@engines_only
@both
def test_an_engine_that_lacks_a_patched_function_is_refused(engine):
    run(engine, "newer_engine")


@engines_only
def test_unsupported_settings_are_refused():
    run("ray", "refusals")


def test_the_notebook_recipe_uses_a_worker_on_another_host():
    run("dask", "notebook")


def test_a_dask_cluster_can_run_inside_the_client():
    run("dask", "one_process")


@both
def test_a_missing_engine_names_its_extra(engine):
    code = f"import sys; sys.modules.update(distributed=None, ray=None); import dsm; dsm.{engine}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert f"pip install 'dsm[{engine}]'" in done.stderr.splitlines()[-1]


@engines_only
@both
def test_the_client_prints_the_profile_of_all_workers(engine, capfd):
    run(engine, "profile")
    output = capfd.readouterr().err
    assert output.count("report on alpha") == 1 and " ranks: " in output


@both
def test_a_serial_script_gets_a_rank_on_each_worker(engine):
    run(engine, "serial_script")


@both
def test_a_serial_script_reports_or_awaits_missing_workers_and_leaves_them_free(engine):
    run(engine, "serial_script_with_late_workers")


def test_a_serial_script_reaches_other_hosts_through_a_scheduler_on_localhost():
    run("dask", "serial_script_beside_the_scheduler")


@both
def test_a_serial_script_refuses_another_version_of_python(engine):
    other_python()
    run(engine, "serial_script_with_other_python")
