"""`dsm run`: how a program starts, its output, and the exit status."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from dsm.launch.job import deal_ranks
from dsm.system.capacity import processor_count
from dsm.system.processes import children
from helpers import processes


def test_nodes_get_contiguous_blocks_of_ranks():
    assert [list(block) for block in deal_ranks(7, 3)] == [[0, 1, 2], [3, 4], [5, 6]]


def test_every_worker_gets_its_rank_and_node(launch):
    run = launch("-n", 4, "--nodes", 2, program="print(rank, size, os.environ['DSM_NODE'], sys.argv[1:])")
    assert run.status() == 0
    lines = sorted(line.split() for line in run.stdout.splitlines())
    assert [line[:2] for line in lines] == [[str(rank), "4"] for rank in range(4)]
    nodes = [line[2] for line in lines]
    assert nodes[0] == nodes[1] != nodes[2] == nodes[3]
    assert all(node.startswith("@dsm-") for node in nodes)
    assert run.stderr == ""


def test_arguments_after_the_program_are_passed_to_it(launch, tmp_path):
    (tmp_path / "program.py").write_text("import sys; print(sys.argv[1:])")
    run = launch("-n", 1, "program.py", "-n", "9", "--nodes", "--help")
    assert run.status() == 0
    assert run.stdout == "['-n', '9', '--nodes', '--help']\n"


def test_a_module_can_be_run(launch, tmp_path):
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "tool.py").write_text("import sys; print(__name__, sys.argv[1:])")
    run = launch("-n", 1, "-m", "package.tool", "--x")
    assert run.status() == 0
    assert run.stdout == "__main__ ['--x']\n"


def test_the_secret_reaches_no_worker_and_no_command_line(launch):
    run = launch(
        "-n",
        2,
        "--nodes",
        2,
        program="""
        print(any("SECRET" in key for key in os.environ), flush=True)
        wait()
        """,
    )
    run.wait_stdout("False", 2)
    marked = processes.started_processes()
    environments = [Path(f"/proc/{pid}/environ").read_text().split("\0") for pid in marked]
    secrets = {entry for environment in environments for entry in environment if "DSM_SECRET" in entry}
    assert len(secrets) == 1
    secret = secrets.pop().partition("=")[2]
    assert len(secret) >= 32
    assert not any(secret in Path(f"/proc/{pid}/cmdline").read_text() for pid in marked)
    run.process.terminate()
    assert run.status() == 128 + signal.SIGTERM


def test_workers_share_the_processors_unless_omp_num_threads_is_set(launch):
    program = "print(os.environ['OMP_NUM_THREADS'])"
    run = launch("-n", 2, program=program)
    assert run.status() == 0
    share = max(1, processor_count() // 2)
    assert run.stdout == f"{share}\n" * 2
    run = launch("-n", 2, program=program, environment={"OMP_NUM_THREADS": "7"})
    assert run.status() == 0
    assert run.stdout == "7\n" * 2


def test_the_ranks_of_a_job_have_one_hash_seed(launch):
    def seed_with(given):
        program, environment = "print(os.environ['PYTHONHASHSEED'], hash('a'))", {"PYTHONHASHSEED": given}
        run = launch("-n", 2, program=program, environment=environment)
        assert run.status() == 0
        [line] = set(run.stdout.splitlines())
        return line.split()[0]

    assert seed_with("7") == "7"
    assert seed_with("random") != seed_with("")


@pytest.mark.parametrize(
    ("allowed", "size", "threads"), [(8, 4, "2"), (8, 1, "8"), (2, 4, "1"), (64, 1, None)]
)
def test_a_cpu_quota_limits_the_threads_of_workers(monkeypatch, allowed, size, threads):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr(children, "processor_count", lambda: allowed)
    assert children.worker_environment("@dsm-0", 0, size, size).get("OMP_NUM_THREADS") == threads


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two processors")
def test_nodes_get_their_own_processors_unless_workers_outnumber_them(launch):
    usable = sorted(os.sched_getaffinity(0))
    program = "print(*sorted(os.sched_getaffinity(0)))"
    run = launch("-n", 2, "--nodes", 2, program=program)
    assert run.status() == 0
    assert sorted(map(int, run.stdout.split())) == usable
    run = launch("-n", len(usable) + 1, "--nodes", 2, program=program)
    assert run.status() == 0
    assert set(run.stdout.splitlines()) == {" ".join(map(str, usable))}


def test_standard_input_goes_to_rank_0(launch, tmp_path):
    (tmp_path / "input").write_bytes(b"one\ntwo\n")
    with (tmp_path / "input").open("rb") as stdin:
        run = launch("-n", 2, program="print(rank, sys.stdin.read().split())", stdin=stdin)
        assert run.status() == 0
    assert sorted(run.stdout.splitlines()) == ["0 ['one', 'two']", "1 []"]


def test_lines_are_never_mixed(launch):
    program = """
    for number in range(200):
        for piece in ("<%d:" % rank, "x" * 5000, ">\\n"):
            os.write(1, piece.encode())
    """
    run = launch("-n", 4, program=program)
    assert run.status() == 0
    lines = run.stdout.splitlines()
    assert sorted(lines) == sorted(f"<{rank}:{'x' * 5000}>" for rank in range(4) for _ in range(200))


def test_output_without_a_terminal_is_passed_through_byte_for_byte(launch, tmp_path):
    launch("-n", 1, program="os.write(1, bytes(range(256)) * 1000)").status()
    assert (tmp_path / "stdout").read_bytes() == bytes(range(256)) * 1000


def test_prefixes_on_request(launch):
    run = launch("-n", 12, "--prefix", "always", program="print('line'); print('end', end='')")
    assert run.status() == 0
    expected = [f"[{rank:2}] {word}" for rank in range(12) for word in ("line", "end")]
    assert sorted(run.stdout.splitlines()) == sorted(expected)


def test_the_run_ends_when_its_output_is_closed(launch):
    run = launch("-n", 2, program="while True: print('y' * 1000)", stdout=subprocess.PIPE)
    run.process.stdout.read(10)
    run.process.stdout.close()
    assert run.status() == 128 + signal.SIGPIPE


def test_a_full_disk_ends_the_run_and_is_named(launch):
    with open("/dev/full", "wb") as full:
        run = launch("-n", 1, program="print('x', flush=True)\nwait()", stdout=full)
        assert run.status() == 1
    assert "cannot write the program's output: No space left on device" in run.stderr


def test_a_slow_reader_loses_nothing(launch):
    run = launch("-n", 2, program="print('z' * 3_000_000)", stdout=subprocess.PIPE)
    assert run.process.stdout.read().count(b"z") == 6_000_000
    run.process.stdout.close()
    assert run.status() == 0


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["-n", "0", "x.py"], "-n is 0: pass a number from 1 to 256"),
        (["-n", "2", "--nodes", "1025", "x.py"], "--nodes is 1025: pass a number from 1 to 1024"),
        (["-n", "65", "--nodes", "65", "--replicas", "1", "x.py"], "the limit with replicas is 64 nodes"),
        (["-n", "1", "--nodes", "2", "x.py"], "each node needs one"),
        (["-n", "2"], "no program"),
        (["-n", "2", "absent.py"], "cannot find the program absent.py"),
        (["--timeout", "-1", "x.py"], "a positive number of seconds"),
        (["--page-timeout", "-1", "x.py"], "--page-timeout is '-1'"),
        (["--page-timeout", "nan", "x.py"], "--page-timeout is 'nan'"),
        (["--on-failure", "ignore", "x.py"], "invalid choice"),
    ],
)
def test_wrong_usage_starts_nothing(launch, arguments, complaint):
    run = launch(*arguments)
    assert run.status() == 2
    assert complaint in run.stderr


def test_the_error_of_a_manager_is_printed(launch):
    run = launch("-n", 2, "--nodes", 2, program="", environment={"FAKE_MANAGER": "error"})
    assert run.status() == 1
    assert run.stderr == "dsm run: the manager of node 1 did not start: no such cluster\n"


def test_the_traceback_of_a_manager_is_printed_first(launch):
    run = launch("-n", 2, program="", environment={"FAKE_MANAGER": "crash"})
    assert run.status() == 1
    lines = run.stderr.splitlines()
    assert lines[-2].endswith("RuntimeError: the manager is broken")
    assert lines[-1].startswith("dsm run: the manager of node 0 did not start: it ended")


def test_a_manager_that_ignores_sigterm_is_killed(launch):
    run = launch("-n", 1, program="", environment={"FAKE_MANAGER": "deaf"})
    assert run.status() == 0


def test_a_manager_that_dies_ends_the_run(launch):
    run = launch("-n", 2, program="print('here', flush=True); wait()")
    run.wait_stdout("here", 2)
    (manager,) = processes.started_managers()
    os.kill(manager, signal.SIGKILL)
    assert run.status() == 128 + signal.SIGKILL
    assert "the manager of node 0 ended with signal 9 (SIGKILL) before its workers did" in run.stderr


def test_a_timeout_is_reported(launch):
    run = launch("-n", 2, "--timeout", "0.5", program="wait()")
    assert run.status() == 124
    assert run.stderr == "dsm run: stopped after 0.5 s (--timeout): the program had not finished\n"


def test_processes_that_workers_leave_behind_are_ended(launch):
    program = """
    subprocess.Popen(["sleep", "1000"])
    subprocess.Popen(["sleep", "1000"], start_new_session=True)
    subprocess.Popen(["sh", "-c", "trap '' TERM; sleep 1000"])
    """
    run = launch("-n", 2, program=program)
    assert run.status() == 0
    assert processes.started_processes() == []


def test_an_exported_node_is_refused(launch):
    run = launch("-n", 1, program="", environment={"DSM_NODE": "@dsm-1234"})
    assert run.status() == 2
    assert "DSM_NODE is set to @dsm-1234" in run.stderr and "`unset DSM_NODE`" in run.stderr


@pytest.mark.parametrize(
    "environment", [{"DSM_NODE": "@dsm-1234", "DSM_RANK": "0"}, {"DSM_NODE": "private:@dsm-1234"}]
)
def test_a_program_that_is_attached_may_start_a_run_of_its_own(launch, environment):
    run = launch("-n", 1, program="print(os.environ['DSM_NODE'])", environment=environment)
    assert run.status() == 0
    assert "1234" not in run.stdout
