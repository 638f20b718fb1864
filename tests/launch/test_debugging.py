"""pdb on any rank of `dsm run`."""

import os
import re
import subprocess
import sys

import pytest

from helpers.commands import CommandProcess
from helpers.terminal import Terminal
from helpers.waiting import wait_until

PROMPT = "(Pdb) "
PREAMBLE = "import os, sys\nrank = int(os.environ['DSM_RANK'])\n"
SHARED = """
import dsm
node = dsm.attach()
a = node.array("a", 1, "i8")
if rank == 0:
    a[0] = 42
node.barrier()
if rank == 1:
    breakpoint()
node.barrier()
if rank == 0:
    print("sum", a[0] + 1, input("name? "))
"""


class Session:
    """A job on a terminal."""

    def __init__(self, directory):
        self.terminal = Terminal()
        self.job = None
        self._directory = directory
        self._prompts = 0

    def start(self, program, *arguments, environment=None, **streams):
        (self._directory / "program.py").write_text(PREAMBLE + program)
        command = [sys.executable, "-m", "dsm", "run", "--timeout=60", *(arguments or ["-n2"]), "program.py"]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.terminal.theirs) | streams
        environment = {"PYTHONBREAKPOINT": "", "NO_COLOR": "1", **(environment or {})}
        self.job = CommandProcess(
            command, self._directory, environment, preexec_fn=self.terminal.become_controlling, **streams
        )

    def wait_shown(self, text, count=1):
        wait_until(
            lambda: self.job.process.poll() is not None or self.terminal.shown.count(text) >= count, 70
        )
        assert self.terminal.shown.count(text) >= count, self.terminal.shown

    def enter(self, *commands):
        for command in commands:
            self._prompts += 1
            self.wait_shown(PROMPT, self._prompts)
            self.terminal.type(f"{command}\n".encode())


@pytest.fixture
def session(tmp_path):
    session = Session(tmp_path)
    yield session
    if session.job:
        session.job.stop()
    session.terminal.close()


@pytest.mark.parametrize("place", ["-n2 --nodes=2", "--hosts=localhost:2"])
def test_rank_1_reads_and_writes_shared_memory_and_returns_the_keyboard(session, place):
    session.start(SHARED, *place.split())
    session.enter("p a[0] + 1000", "!a[0] = 76", "c")
    session.wait_shown("name? ")
    session.terminal.type(b"ada\n")
    assert session.job.status() == 0
    assert "1042" in session.terminal.shown
    assert "sum 77 ada" in session.terminal.shown


@pytest.mark.parametrize(
    "stop",
    [
        "breakpoint()",  # dsm is not imported
        "import pdb, dsm; pdb.set_trace()",
        "import dsm, pdb; pdb.set_trace()",
        "import dsm, pdb\n    try: 1 / 0\n    except Exception: pdb.post_mortem()",
    ],
)
def test_every_way_into_pdb_stops_in_the_program_and_keeps_the_input_empty(session, stop):
    session.start(f"if rank:\n    {stop}\n    print('input', repr(sys.stdin.read()))")
    session.enter("p rank + 1000", "c")
    assert session.job.status() == 0
    assert re.search(r"> \S*program.py\(\d\)<module>.*1001.*input ''", session.terminal.shown, re.S)


def test_a_forked_child_of_rank_0_can_be_debugged(session):
    program = """
import multiprocessing
def child():
    breakpoint()
    return
if rank == 0:
    multiprocessing.get_context("fork").Process(target=child).start()
"""
    session.start(program)
    session.enter("p 6 * 167", "c")
    assert session.job.status() == 0
    assert "1002" in session.terminal.shown


def test_ranks_at_the_same_breakpoint_take_turns(session):
    session.start("breakpoint()\npass", "-n3")
    session.enter(*["p f'I am {rank}'", "c"] * 3)
    assert session.job.status() == 0
    turns = re.findall(r"debugging rank (\d)|'I am (\d)'", session.terminal.shown)
    assert sorted(turns[::2]) == [(rank, "") for rank in "012"]
    assert turns[1::2] == [("", rank) for rank, _ in turns[::2]]


def test_a_step_that_waits_for_another_stopped_rank_passes_the_prompt_on(session):
    session.start("import dsm\nnode = dsm.attach()\nbreakpoint()\nnode.barrier()\npass")
    session.enter("until 7", "c", "c")  # line 7 follows the barrier
    assert session.job.status() == 0


def test_the_prompt_reaches_a_file(session, tmp_path):
    with open(tmp_path / "stdout", "ab") as log:
        session.start("if rank: breakpoint()\npass", stdout=log, stderr=log)
    session.job.wait_stdout(PROMPT)
    session.terminal.type(b"p rank + 1000\nc\n")
    assert session.job.status() == 0
    assert "1001" in session.job.stdout


def test_quitting_ends_the_job_although_other_ranks_wait_for_a_turn(session):
    session.start("if rank: breakpoint()\npass", "-n3")
    session.enter("q\ny")  # newer versions of pdb ask for confirmation
    assert session.job.status() == 1


def test_the_death_of_the_debugged_rank_passes_the_prompt_on(session):
    session.start("if rank: breakpoint()\npass", "-n3", "--on-failure=continue")
    session.enter("!os._exit(7)", "c")
    assert session.job.status() == 7


def test_commands_can_come_from_a_pipe(session):
    ours, theirs = os.pipe()
    os.write(theirs, b"p rank + 1000\nc\n" * 2)
    os.close(theirs)
    session.start("if rank: breakpoint()\npass", "-n3", stdin=ours)
    os.close(ours)
    assert session.job.status() == 0
    assert sorted(re.findall(r"\b100\d\b", session.terminal.shown)) == ["1001", "1002"]


@pytest.mark.parametrize("place", ["-n2", "--hosts=localhost:2"])
def test_without_input_the_debugger_quits_with_an_explanation(session, place):
    session.start("if rank: breakpoint()\npass", place, stdin=subprocess.DEVNULL)
    assert session.job.status() == 1
    assert "the debugger of rank 1 gets no commands" in session.terminal.shown


@pytest.mark.parametrize(("hook", "output"), [("0", ""), ("builtins.print", "[1] hook\n")])
def test_pythonbreakpoint_is_respected(session, hook, output):
    session.start("import dsm\nif rank: breakpoint('hook')", environment={"PYTHONBREAKPOINT": hook})
    assert (session.job.status(), session.terminal.shown) == (0, output)
