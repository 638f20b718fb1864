"""`dsm run` on a terminal: prefixes, prompts, and the keyboard with Ctrl-C and Ctrl-Z."""

import signal

import pytest

from helpers import processes
from helpers.terminal import Terminal
from helpers.waiting import wait_until


@pytest.fixture
def terminal():
    terminal = Terminal()
    yield terminal
    terminal.close()


@pytest.fixture
def on_terminal(launch, terminal):
    def start(*arguments, **options):
        fd = terminal.theirs
        return launch(
            *arguments, stdin=fd, stdout=fd, stderr=fd, preexec_fn=terminal.become_controlling, **options
        )

    return start


def test_lines_carry_their_rank(on_terminal, terminal):
    run = on_terminal("-n", 3, program="print('one\\ntwo')")
    assert run.status() == 0
    lines = terminal.shown.splitlines()
    assert sorted(lines) == [f"[{rank}] {word}" for rank in range(3) for word in ("one", "two")]


def test_a_prompt_is_shown_and_its_answer_arrives(on_terminal, terminal):
    run = on_terminal("-n", 2, program="if rank == 0: print('hello', input('name? '))")
    terminal.wait_shown("[0] name? ")
    terminal.type(b"ada\n")
    assert run.status() == 0
    assert "hello ada" in terminal.shown


def test_an_unfinished_line_of_one_rank_is_not_continued_by_another(on_terminal, terminal, tmp_path):
    run = on_terminal(
        "-n",
        2,
        program="""
        if rank == 0:
            print("unfinished", end="", flush=True)
            wait()
        while not os.path.exists("go"):
            time.sleep(0.005)
        print("whole", file=sys.stderr)
        wait()
        """,
    )
    terminal.wait_shown("[0] unfinished")
    (tmp_path / "go").touch()
    terminal.wait_shown("whole")
    assert terminal.shown == "[0] unfinished\n[1] whole\n"
    run.process.terminate()
    run.status()


def test_end_of_input_reaches_rank_0(on_terminal, terminal):
    run = on_terminal("-n", 2, program="if rank == 0: print(repr(sys.stdin.read()))")
    terminal.type(b"text\n\x04")
    assert run.status() == 0
    assert "[0] 'text\\n'" in terminal.shown


def test_ctrl_c_on_the_keyboard(on_terminal, terminal):
    program = """
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # so that both stop at the same place
        print("here")
        signal.default_int_handler(signal.sigwait({signal.SIGINT}), None)
    """
    run = on_terminal("-n", 2, program=program, settings={"GATHER_S": 1000})
    terminal.wait_shown("here", 2)
    terminal.type(b"\x03")
    assert run.status() == 130
    assert terminal.shown.count("] KeyboardInterrupt") == 1
    assert terminal.shown.endswith("dsm run: ranks 0-1 failed with the traceback above\n")


def test_a_line_replaces_the_progress_bar_of_another_rank(on_terminal, terminal):
    run = on_terminal("-n", 2, program=r"os.write(2, b'\x1b[Kbar\r') if rank else print(sys.stdin.read(), 1)")
    terminal.wait_shown("bar")
    terminal.type(b"\x04")
    assert run.status() == 0
    assert terminal.lines == ["[0]  1", ""]


def test_a_worker_cannot_be_stopped_by_the_terminal(on_terminal, terminal):
    run = on_terminal("-n", 1, program="open('/dev/tty').read()")
    assert run.status() == 1
    assert "No such device" in terminal.shown


def test_ctrl_z_stops_everything(launch):
    """In the session of the tests, whose shell has another group: SIGTSTP works as from the keyboard."""
    run = launch("-n", 2, program="print('here'); wait()", process_group=0)
    run.wait_stdout("here", 2)
    family = processes.started_processes()
    run.process.send_signal(signal.SIGTSTP)
    wait_until(lambda: all(processes.process_state(pid) == "T" for pid in family), what="all are stopped")
    run.process.send_signal(signal.SIGCONT)
    wait_until(lambda: all(processes.process_state(pid) != "T" for pid in family), what="all go on")
    run.process.terminate()
    assert run.status() == 128 + signal.SIGTERM
