"""Starting managers, and the ready line that they write."""

import json
import os
import subprocess
import sys
import time

import pytest

from dsm.errors import LimitError, NodeLostError, Status
from dsm.system.processes import manager_process, progress
from dsm.system.processes.interpreter import PACKAGE_ROOT
from dsm.system.processes.manager_process import (
    Ready,
    error_line,
    manager_command,
    manager_environment,
    parse_ready,
    ready_line,
    start_private,
)


@pytest.mark.parametrize("listen", ["127.0.0.1:7000", ""])
def test_a_ready_line_is_parsed(listen):
    ready = Ready(3, "@dsm-1", listen)
    assert parse_ready(ready_line(ready)) == ready


def test_the_ready_line_is_the_documented_json():
    said = json.loads(ready_line(Ready(0, "@dsm-1", "")))
    assert said == {"node": 0, "socket": "@dsm-1", "listen": None, "pid": os.getpid()}


def test_an_error_keeps_its_class_and_message():
    with pytest.raises(LimitError, match="too many nodes"):
        parse_ready(error_line(LimitError("too many nodes")))


@pytest.mark.parametrize("line", [b"", b"hello\n", b"[]\n", b'{"node": 1}\n', b'{"error": "x"}\n'])
def test_a_malformed_line_is_an_error(line):
    with pytest.raises(NodeLostError, match="ready"):
        parse_ready(line)


def test_a_manager_does_not_inherit_the_variables_of_a_job(monkeypatch):
    place = ("DSM_NODE", "DSM_RANK", "DSM_SIZE", "DSM_SECRET", "DSM_SECRET_FILE")
    for name in place:
        monkeypatch.setenv(name, "another job's")
    monkeypatch.setenv("DSM_ADDRESS_LOW", "660000000000")
    environment = manager_environment("ours")
    assert {name: environment[name] for name in place if name in environment} == {"DSM_SECRET": "ours"}
    assert environment["DSM_ADDRESS_LOW"] == "660000000000"


def test_a_manager_imports_the_package_of_its_starter(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", "/elsewhere")
    assert manager_command() == [sys.executable, "-P", "-m", "dsm.manager"]
    paths = manager_environment()["PYTHONPATH"].split(os.pathsep)
    assert paths[0] == "/elsewhere" and PACKAGE_ROOT in [*paths, *sys.path]


def use_manager(monkeypatch, program):
    """Let `start_private` run a program that writes ready lines with ``say``."""
    start = "import os, sys, json; fd = int(sys.argv[-1]); whole = {'node': 0, 'listen': None}; "
    say = "say = lambda **line: os.write(fd, json.dumps(whole | line).encode() + b'\\n'); "
    monkeypatch.setattr(manager_process, "MANAGER_ARGUMENTS", ("-c", start + say + program))


def test_start_private_returns_the_address_of_the_manager(monkeypatch):
    use_manager(monkeypatch, "say(socket='@dsm-1')")
    assert start_private() == "@dsm-1"


def test_a_private_manager_is_not_a_child_of_this_process(monkeypatch):
    use_manager(monkeypatch, "say(socket=f'@{os.getpid()} {os.getsid(0)}')")
    process, session = start_private().removeprefix("@").split()
    assert int(session) != os.getsid(0)
    with pytest.raises(ChildProcessError):
        os.waitpid(int(process), os.WNOHANG)


def test_the_error_of_a_private_manager_keeps_its_class(monkeypatch):
    use_manager(
        monkeypatch, f"os.write(fd, json.dumps({{'error': 'too many', 'status': {Status.LIMIT:d}}}).encode())"
    )
    with pytest.raises(LimitError, match="too many"):
        start_private()


def test_the_message_quotes_the_error_output_of_the_manager(monkeypatch):
    use_manager(monkeypatch, "sys.exit('no memory for this')")
    with pytest.raises(NodeLostError, match="no memory for this"):
        start_private()


@pytest.mark.parametrize(
    ("program", "limit", "reason"),
    [
        ("import signal; signal.pause()", "STALL_S", "no progress"),
        ("any(iter(int, 1))", "LONGEST_START_S", "still starting"),
    ],
)
def test_a_manager_that_blocks_or_loops_is_killed(monkeypatch, program, limit, reason):
    for name, seconds in {"CHECK_S": 0.02, "STALL_S": 0.3, limit: 0.3}.items():
        monkeypatch.setattr(progress, name, seconds)
    use_manager(monkeypatch, program)
    with pytest.raises(NodeLostError, match=reason):
        start_private()


def test_progress_restarts_the_timeout_of_other_processes(tmp_path):
    path = tmp_path / "progress"
    starter, waiter, late = (progress.SharedDeadline(time.monotonic(), 100, lambda: path) for _ in range(3))
    assert waiter.left_s() == 0
    assert progress.StartProgress(os.getpid(), starter).check() == ""
    assert 50 < waiter.left_s() < 101
    os.utime(path, (0, time.time() - 101))
    assert late.left_s() == 0
    starter.close()
    assert not path.exists()


def test_a_manager_ignores_modules_in_the_working_directory(monkeypatch, tmp_path):
    (tmp_path / "queue.py").write_text("raise SystemExit('the wrong queue')")
    monkeypatch.chdir(tmp_path)
    line = '{"node": 0, "socket": "@dsm-2", "listen": null}'
    program = f"import os, queue, sys; os.write(int(sys.argv[-1]), {line.encode()!r})"
    monkeypatch.setattr(manager_process, "MANAGER_ARGUMENTS", ("-P", "-c", program))
    assert start_private() == "@dsm-2"


def test_a_program_may_have_a_module_named_queue(tmp_path):
    (tmp_path / "queue.py").write_text("raise ImportError('this belongs to the program')\n")
    (tmp_path / "program.py").write_text(
        "import sys\nimport dsm\n"
        "with dsm.attach() as node:\n"
        "    node.array('a', 8)[:] = 1\n"
        "    with node.lease(64, 60) as lease:\n"
        "        lease.set(b'x')\n"
        "print('queue' in sys.modules)\n"
    )
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=tmp_path, timeout=60, capture_output=True, text=True
    )
    assert (done.stdout, done.stderr) == ("False\n", "")
