"""The programs of the README run in all the ways that the README shows."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from dsm.system.capacity import processor_count
from helpers import documentation, launchers
from helpers.hosts import engines_only, private_hosts


def _first_program(tmp_path):
    """Save the two programs of the README, and return its shell commands."""
    found = documentation.blocks((documentation.ROOT / "README.md").read_text())
    whole, program = [text for language, text, _, _ in found if language == "python"]
    (tmp_path / "whole.py").write_text(whole)
    (tmp_path / "first.py").write_text(program)
    return [line for language, text, _, _ in found if language == "sh" for line in text.splitlines()]


def _end(process):
    output, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    return output


def _start(command, tmp_path):
    words = shlex.split(command)
    python = [sys.executable] if words[0] == "python" else [sys.executable, "-m", "dsm"]
    return subprocess.Popen(
        [*python, *words[1:]], cwd=tmp_path, stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip


@pytest.mark.parametrize("command", ["python whole.py", "dsm run -n 4 --nodes 2 whole.py"])
def test_the_whole_array_program_runs(command, tmp_path):
    _first_program(tmp_path)
    assert _end(_start(command, tmp_path)) == "[100.   66.3  38.3]\n"


def test_the_first_program_runs_alone_and_with_dsm_run(tmp_path):
    commands = _first_program(tmp_path)
    assert "python first.py" in commands
    assert (
        _end(_start("python first.py", tmp_path)) == f"333332833333500000 from {processor_count()} workers\n"
    )
    (run,) = [command for command in commands if command.startswith("dsm run -n")]
    assert _end(_start(run, tmp_path)) == "333332833333500000 from 4 workers\n"
    assert _end(_start(run.replace("-n 4", "-n 3"), tmp_path)) == "333332833333500000 from 3 workers\n"


@pytest.mark.parametrize(
    ("name", "engine"),
    [
        ("ssh", launchers.ssh),
        pytest.param("Slurm", launchers.slurm, marks=engines_only),
        pytest.param("Open MPI", launchers.openmpi, marks=engines_only),
        pytest.param("MPICH", launchers.mpich, marks=engines_only),
    ],
)
def test_the_first_program_runs_on_two_hosts(name, engine):
    with private_hosts() as hosts, engine(hosts) as launcher:
        (command,) = [line for line in _first_program(hosts.home) if line.endswith(f"# {name}")]
        assert launcher.output("sh", "-c", command) == "333332833333500000 from 4 workers\n"
