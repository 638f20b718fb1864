"""`dsm run --consistency` and `dsm.attach(consistency=...)` in real jobs."""

import os
import subprocess
import sys

import pytest

SHOW = """
import dsm
node = dsm.attach({})
node.array("a", 3)
print(node.arrays()["a"].consistency)
"""
FORK = """
import multiprocessing
import dsm

def create():
    dsm.attach().array("child", 3)

node = dsm.attach(consistency="release")
child = multiprocessing.get_context("fork").Process(target=create)
child.start()
child.join()
with node.numpy_memory() as heap:
    print(node.arrays()["child"].consistency, heap.options.consistency)
"""
DISAGREE = """
import os
import dsm
node = dsm.attach(consistency="release" if os.environ["DSM_RANK"] == "0" else None)
if node.rank == 0:
    node.array("a", 3)
node.barrier()
if node.rank == 1:
    try:
        node.array("a", 3)
    except dsm.UsageError as error:
        print(error)
    node.open("a")
node.barrier()
"""

pytestmark = pytest.mark.usefixtures("forked_commands")


@pytest.fixture
def run(tmp_path):
    def start(program, *words, **environment):
        (tmp_path / "program.py").write_text(program)
        command = [sys.executable, "-m", "dsm", "run", *words, "program.py"]
        return subprocess.run(
            command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, timeout=60
        )

    return start


def test_the_flag_overrides_the_variable_on_all_nodes(run):
    words = "-n", "2", "--nodes", "2", "--consistency", "Release"
    done = run(SHOW.format(""), *words, DSM_CONSISTENCY="sequential")
    assert done.stdout.split() == ["release", "release"], done.stderr


def test_attach_overrides_the_flag(run):
    done = run(SHOW.format("consistency='sequential'"), "--consistency", "release")
    assert done.stdout == "sequential\n", done.stderr


@pytest.mark.parametrize("value", ["bounded", "fast", ""])
def test_other_values_are_refused_before_the_job_starts(run, value):
    done = run("print('started')", "--consistency", value)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"--consistency is {value!r}" in done.stderr and "For bounded staleness" in done.stderr


def test_forked_children_and_numpy_memory_follow_attach(run):
    done = run(FORK)
    assert done.stdout == "release release\n", done.stderr


def test_ranks_with_different_defaults_learn_how_to_agree(run):
    done = run(DISAGREE, "-n", "2", "--nodes", "2")
    assert done.returncode == 0, done.stderr
    assert "cannot open 'a': it exists with consistency 'release', not 'sequential'" in done.stdout
    assert "default is 'sequential'; set the same one in all workers with dsm.attach(" in done.stdout
