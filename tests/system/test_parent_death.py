"""Signals that a process gets when its parent dies."""

import os
import signal
import subprocess
import sys

import pytest

from dsm.system.processes import proc
from helpers import processes
from helpers.waiting import wait_until

#: A process that reads from a pipe until its parent dies.
CHILD = """
import os, sys
from dsm.system.processes.parent_death import kill_on_parent_death, continue_on_parent_death
kill_on_parent_death(os.getppid())
{then}
print(os.getpid(), flush=True)
sys.stdin.read()
print("continued", flush=True)
"""
PARENT = (
    "import subprocess, sys; subprocess.Popen([sys.executable, '-c', {!r}], stdin=subprocess.PIPE).wait()"
)


@pytest.mark.parametrize(("then", "printed"), [("", ""), ("continue_on_parent_death()", "continued\n")])
@pytest.mark.parametrize("stopped", [False, True])
def test_a_process_gets_its_signal_even_if_it_is_stopped(then, printed, stopped):
    command = [sys.executable, "-c", PARENT.format(CHILD.format(then=then))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        child = int(parent.stdout.readline())
        if stopped:
            os.kill(child, signal.SIGSTOP)
            wait_until(lambda: processes.process_state(child) == "T")
        parent.kill()
        wait_until(lambda: not proc.is_alive(child), what="the child is gone")
        if stopped or printed:
            assert parent.stdout.read() == printed


def _run(program):
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)


def test_a_process_whose_parent_is_already_dead_exits():
    done = _run(
        "from dsm.system.processes.parent_death import kill_on_parent_death; "
        "kill_on_parent_death(1 << 30); print('alive')"
    )
    assert (done.returncode, done.stdout) == (128 + signal.SIGKILL, "")


def test_continue_has_no_effect_without_kill():
    program = """
import ctypes
from dsm.system.processes.parent_death import continue_on_parent_death
continue_on_parent_death()
number = ctypes.c_int(-1)
ctypes.CDLL(None).prctl(2, ctypes.byref(number), 0, 0, 0)  # PR_GET_PDEATHSIG
print(number.value)
"""
    assert _run(program).stdout == "0\n"


def test_a_child_may_write_to_a_closed_pipe_before_exec():
    program = """
import os, subprocess, sys
from dsm.system.processes.children import before_exec
read, write = os.pipe()
broken, nowhere = os.pipe()
os.close(broken)

def say(pid):
    try:
        os.write(nowhere, b"x")
    except BrokenPipeError:
        os.write(write, b"%d" % pid)

look = f"import os; print(os.read({read}, 99) == b'%d' % os.getpid())"
subprocess.run([sys.executable, "-c", look], preexec_fn=before_exec(say), pass_fds=[read], check=True)
"""
    assert _run(program).stdout == "True\n"
