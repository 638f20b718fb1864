"""`dsm run`: failures and signals, after which no process is left."""

import os
import signal

import pytest

from dsm.launch.job import BLAME_S, STOP_S
from dsm.system.processes import proc
from helpers import processes
from helpers.waiting import wait_until

#: Longer than a test may take.
NEVER_S = 1000
WAITING = """
print("here", flush=True)
wait()
"""


def test_the_first_failure_stops_all_and_is_printed_last(launch):
    run = launch(
        "-n",
        4,
        settings={"STOP_S": NEVER_S},
        program="""
        if rank == 2:
            sys.stdin.read()
            raise ValueError("the origin")
        signal.signal(signal.SIGTERM, lambda *_: print("stopping", rank, file=sys.stderr) or sys.exit(7))
        wait()
        """,
    )
    assert run.status() == 1
    assert run.stderr.endswith("ValueError: the origin\n")
    assert "dsm run: rank 2 failed first, with status 1. The other ranks were stopped." in run.stderr


def test_workers_that_ignore_the_request_are_killed(launch):
    """The launcher waits less than two seconds for them."""
    assert STOP_S + BLAME_S < 2
    run = launch(
        "-n",
        3,
        program="""
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGTERM})
        print("deaf", flush=True)
        signal.sigwait({signal.SIGUSR1})
        if rank == 1:
            sys.exit(5)
        wait()
        """,
    )
    run.wait_stdout("deaf", 3)
    run.process.send_signal(signal.SIGUSR1)
    assert run.status() == 5
    assert processes.started_processes() == []


@pytest.mark.parametrize(
    ("ending", "status", "message"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", 137, "with signal 9 (SIGKILL)"),
        ("os.abort()", 134, "with signal 6 (SIGABRT)"),
        ("sys.exit(3)", 3, "with status 3"),
        ("sys.exit('a message')", 1, "a message"),
        ("def broken(:", 1, "SyntaxError"),
    ],
)
def test_the_status_is_that_of_the_worker(launch, ending, status, message):
    run = launch("-n", 2, program=f"if rank == 0: wait()\n{ending}\n" if "def" not in ending else ending)
    assert run.status() == status
    assert message in run.stderr


def test_a_signal_is_named_even_for_a_single_worker(launch):
    run = launch("-n", 1, program="os.kill(os.getpid(), signal.SIGSEGV)")
    assert run.status() == 139
    assert "rank 0 failed first, with signal 11 (SIGSEGV)" in run.stderr


def test_a_worker_that_blames_another_one_is_not_the_first_cause(launch):
    """The first cause prints its traceback, leaves its barriers, and ends last."""
    run = launch(
        "-n",
        3,
        settings={"BLAME_S": NEVER_S},
        program="""
        import atexit
        from pathlib import Path
        from dsm.errors import BrokenBarrierError

        def others_have_ended():
            states = [Path(f"/proc/{file.read_text()}/stat") for file in Path().glob("pid-?")]
            return [state.read_text().rpartition(")")[2].split()[0] for state in states] == ["Z", "Z"]

        def linger():
            while not others_have_ended():
                time.sleep(0.005)

        if rank != 1:
            file = Path(f"pid-{rank}.new")
            file.write_text(str(os.getpid()))
            file.rename(f"pid-{rank}")
            raise BrokenBarrierError("rank 1 left the barrier")
        atexit.register(linger)
        raise KeyError("the origin")
        """,
    )
    assert run.status() == 1
    assert run.stderr.endswith("KeyError: 'the origin'\n")
    assert "rank 1 failed first" in run.stderr


def test_a_worker_that_blames_another_one_is_the_first_cause_if_no_other_fails(launch):
    run = launch(
        "-n",
        2,
        program="""
        from dsm.errors import PageLostError
        if rank:
            raise PageLostError("page 7 of region 'grid' is lost")
        wait()
        """,
    )
    assert run.status() == 1
    assert run.stderr.rstrip().endswith("page 7 of region 'grid' is lost")
    assert "rank 1 failed first" in run.stderr


def test_continue_lets_the_others_finish(launch, tmp_path):
    run = launch(
        "-n",
        3,
        "--on-failure",
        "continue",
        program="""
        if rank == 1:
            sys.exit(4)
        while not os.path.exists("go"):
            time.sleep(0.01)
        print("finished", rank)
        if rank == 2:
            sys.exit(6)
        """,
    )
    run.wait_stderr("rank 1 failed with status 4; the others continue")
    (tmp_path / "go").touch()
    assert run.status() == 4
    assert sorted(run.stdout.splitlines()) == ["finished 0", "finished 2"]


def test_ctrl_c_reaches_every_worker(launch):
    run = launch(
        "-n",
        3,
        settings={"INTERRUPT_S": NEVER_S},
        program="""
        try:
            print("here", flush=True)
            wait()
        except KeyboardInterrupt:
            print("cleaned up", rank)
            raise
        """,
    )
    run.wait_stdout("here", 3)
    run.process.send_signal(signal.SIGINT)
    assert run.status() == 130
    assert run.stdout.count("cleaned up") == 3
    assert "failed first" not in run.stderr


def test_status_0_if_all_workers_handle_ctrl_c(launch):
    run = launch(
        "-n",
        2,
        settings={"INTERRUPT_S": NEVER_S},
        program="""
        try:
            print("here", flush=True)
            wait()
        except KeyboardInterrupt:
            pass
        """,
    )
    run.wait_stdout("here", 2)
    run.process.send_signal(signal.SIGINT)
    assert run.status() == 0


def test_ctrl_c_twice_kills(launch):
    run = launch(
        "-n",
        2,
        settings={"INTERRUPT_S": NEVER_S, "STOP_S": NEVER_S},
        program="""
        signal.signal(signal.SIGINT, lambda *_: print("no", flush=True))
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        print("here", flush=True)
        wait()
        """,
    )
    run.wait_stdout("here", 2)
    run.process.send_signal(signal.SIGINT)
    run.wait_stdout("no", 2)
    run.process.send_signal(signal.SIGINT)
    assert run.status() == 130


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_a_signal_to_the_launcher_ends_all(launch, number):
    run = launch("-n", 2, "--nodes", 2, program=WAITING)
    run.wait_stdout("here", 2)
    run.process.send_signal(number)
    assert run.status() == 128 + number
    assert processes.started_processes() == []


def test_a_signal_while_managers_start(launch):
    run = launch("-n", 2, program=WAITING, environment={"FAKE_MANAGER": "slow"})
    wait_until(processes.started_managers, what="a manager runs")
    run.process.send_signal(signal.SIGTERM)
    assert run.status() == 128 + signal.SIGTERM


def test_other_managers_start_with_the_first_but_only_it_is_late(launch):
    run = launch(
        "-n",
        3,
        "--nodes",
        3,
        program=WAITING,
        environment={"FAKE_MANAGER": "slow"},
        settings={"STALL_S": 1, "CHECK_S": 0.1},
    )
    assert run.status() == 1
    assert "the manager of node 0 did not start: it made no progress for 1 s" in run.stderr
    assert run.stderr.count("starting") == 1


def test_a_manager_is_awaited_while_it_makes_progress(launch):
    short = {"STALL_S": 0.5, "CHECK_S": 0.05}
    run = launch("-n", 2, "--nodes", 2, program="pass", environment={"FAKE_MANAGER": "busy"}, settings=short)
    assert run.status() == 0, run.stderr


def test_managers_that_are_waiting_to_join_end_with_the_launcher(launch):
    run = launch("-n", 3, "--nodes", 3, program=WAITING, environment={"FAKE_MANAGER": "slow"})
    wait_until(lambda: len(processes.started_managers()) == 3, what="all managers run")
    run.process.kill()
    run.status()
    wait_until(lambda: not processes.started_processes(), what="the managers are gone")


@pytest.mark.parametrize("stopped", [False, True])
def test_a_manager_that_is_starting_ends_with_the_launcher(launch, stopped):
    """It does not watch the guard pipe yet."""
    run = launch("-n", 2, program=WAITING, environment={"FAKE_MANAGER": "slow"})
    run.wait_stderr("starting")
    (manager,) = processes.started_managers()
    if stopped:
        os.kill(manager, signal.SIGSTOP)
        wait_until(lambda: processes.process_state(manager) == "T")
    run.process.kill()
    run.status()
    wait_until(lambda: not processes.started_processes(), what="the manager is gone")


def test_nothing_survives_the_death_of_the_launcher(launch):
    run = launch(
        "-n",
        4,
        "--nodes",
        2,
        program="""
        subprocess.Popen(["sleep", "1000"])
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        print("here", flush=True)
        wait()
        """,
    )
    run.wait_stdout("here", 4)
    assert len(proc.manager_sockets()) >= 2
    run.process.kill()
    run.status()
    wait_until(lambda: not processes.started_processes(), what="all processes are gone")


def test_nothing_survives_a_launcher_killed_at_any_moment(launch):
    """From before the first manager is ready until the workers run."""
    for step in range(8):
        run = launch("-n", 2, "--nodes", 2, program=WAITING)
        wait_until(
            lambda wanted=step: len(processes.started_processes()) > min(wanted, 4),
            what=f"{step} processes run",
        )
        run.process.kill()
        run.status()
        wait_until(lambda: not processes.started_processes(), what="all processes are gone")


def test_user_signals_are_forwarded(launch):
    run = launch(
        "-n",
        2,
        program="""
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
        print("here", flush=True)
        signal.sigwait({signal.SIGUSR1})
        print("told")
        """,
    )
    run.wait_stdout("here", 2)
    run.process.send_signal(signal.SIGUSR1)
    assert run.status() == 0
    assert run.stdout.count("told") == 2
