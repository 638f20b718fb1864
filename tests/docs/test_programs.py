"""Every program of the documentation runs, ends as the page says and prints what the page shows."""

from __future__ import annotations

import dataclasses
import os
import subprocess
import sys

import pytest

from helpers import documentation
from helpers.matrix import EVERYTHING

#: programs/ has further programs in the same format, which check statements that a page makes in prose.
PAGES = documentation.PAGES + sorted((documentation.ROOT / "tests" / "docs" / "programs").glob("*.md"))
PROGRAMS = [program for path in PAGES for program in documentation.read(path)[0]]
#: tests/engines runs the notebook, which needs a Dask cluster.
STANDALONE = [program for program in PROGRAMS if program.name != "notebook.py"]
#: The output of the jobs whose result depends on the number of workers.
OUTPUTS = {
    "share.py": lambda n: "[" + " ".join(f"{rank}. {rank}." for rank in range(n)) + "]",
    "count.py": lambda n: f"[{n} 0 {2 * n}] [{2**n}]",
    "bank.py": lambda n: "\n".join(f"{each * n} in version {n}" for each in (1, -10, 10)),
    "tasks.py": lambda n: str(100 * n),
}


def _with_workers(job, workers):
    """Return a job with another number of workers.  If its ranks have fixed roles, it must refuse to run."""
    words = list(job.command)
    words[words.index("-n") + 1] = str(workers)
    for option, most in (("--nodes", workers), ("--replicas", workers - 1)):
        if option in words:
            at = words.index(option) + 1
            words[at] = str(min(int(words[at]), most))
    if "\nassert node.size == " in job.text:
        return dataclasses.replace(job, command=tuple(words), status=1, prints="…assert node.size == …")
    prints = OUTPUTS[job.name](workers) if job.name in OUTPUTS else job.prints
    return dataclasses.replace(job, command=tuple(words), prints=prints)


def _variants():
    """Yield every job with 1, 3 and 4 workers.  The default run has only some of them, and no refusals."""
    for job in (program for program in PROGRAMS if "-n" in program.command):
        for workers in (1, 3, 4) if EVERYTHING or job.page == "tutorial.md" else (3,):
            variant = _with_workers(job, workers)
            if variant.command != job.command and (EVERYTHING or variant.status == 0):
                yield pytest.param(variant, id=f"{job.page}:{job.name}:{workers} workers")


def _words(program):
    """Return the environment and the command line that stand in the program's first line."""
    words = list(program.command)
    environment = {}
    while "=" in words[0]:
        name, _, value = words.pop(0).partition("=")
        environment[name] = value
    launcher = [sys.executable, "-m", "dsm"] if words[0] == "dsm" else [sys.executable]
    return environment, [*launcher, *words[1:]]


def _check(program, tmp_path):
    (tmp_path / program.name).write_text(program.text)
    environment, command = _words(program)
    done = subprocess.run(
        command, cwd=tmp_path, env={**os.environ, **environment}, stdin=subprocess.DEVNULL,
        capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    said = done.stdout + done.stderr
    assert done.returncode == program.status, said
    if program.prints is not None:
        assert documentation.is_shown(program.prints, done.stdout, done.stderr), said


@pytest.mark.parametrize("program", STANDALONE, ids=lambda program: f"{program.page}:{program.name}")
def test_program(program, tmp_path):
    _check(program, tmp_path)


@pytest.mark.usefixtures("forked_commands")
@pytest.mark.parametrize("program", list(_variants()))
def test_program_with_another_number_of_workers(program, tmp_path):
    _check(program, tmp_path)


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_block_of_python_belongs_to_a_program(path):
    _, left = documentation.read(path)
    assert left == []


def test_no_two_programs_of_a_page_have_one_name():
    names = [(program.page, program.name) for program in PROGRAMS]
    assert len(set(names)) == len(names)


def test_what_a_program_prints_is_compared():
    assert documentation.is_shown("1 of …\nbad …\n", "1 of 3\n", "noise\nbad luck\nmore\n")
    assert not documentation.is_shown("1 of …\n", "1 of 3\n2 of 3\n", "")
    assert not documentation.is_shown("1 of …\n", "", "")
    assert not documentation.is_shown("2 of …\n", "1 of 3\n", "2 of 3\n")
