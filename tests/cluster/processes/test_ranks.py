"""Ranks on nodes that were started by hand, which serve one program after the other."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import dsm
from dsm.testing.cluster import ManagerProcess

DEADLINE_S = 60

#: A typical program: each rank fills its part of an array, and after a barrier reads all of it.
SLICES = """
import dsm
node = dsm.attach()
array = node.array("array", 60, "i8")
part = len(array) // node.size
array[node.rank * part : (node.rank + 1) * part] += 1
node.barrier()
print(node.rank, node.size, array.min(), array.max())
node.barrier()
if node.rank == 0:
    node.destroy(array)
"""


@pytest.fixture(scope="module")
def nodes():
    """Addresses of two nodes without a job."""
    options = ["--listen", "127.0.0.1:0"]
    first = ManagerProcess("secret of this test", options, None)
    try:
        second = ManagerProcess("secret of this test", [*options, "--join", first.listen], None)
        try:
            yield first.socket, second.socket
        finally:
            second.end()
    finally:
        first.end()


def start(program, address, **environment):
    return subprocess.Popen(
        [sys.executable, "-c", program],
        env=os.environ | {"DSM_NODE": address} | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run(program, address, **environment):
    """Run a program to its end; return what it printed, or the last line of its error."""
    output, errors = start(program, address, **environment).communicate(timeout=DEADLINE_S)
    return output.strip() or errors.strip().splitlines()[-1]


@pytest.fixture
def attached(nodes, monkeypatch):
    """This process, attached to the first node without rank and size."""
    monkeypatch.setenv("DSM_NODE", nodes[0])
    with dsm.attach() as node:
        yield node


def test_a_program_started_after_another_has_ended_has_rank_0_of_1(nodes):
    for address in nodes + nodes:
        assert run(SLICES, address) == "0 1 1 1"


@pytest.mark.parametrize("size", [2, 3, 2])
def test_processes_with_rank_and_size_form_a_job(nodes, size):
    job = [start(SLICES, nodes[rank % 2], DSM_RANK=str(rank), DSM_SIZE=str(size)) for rank in range(size)]
    printed = [process.communicate(timeout=DEADLINE_S) for process in job]
    assert printed == [(f"{rank} {size} 1 1\n", "") for rank in range(size)]


def test_a_second_program_without_ranks_gets_an_error_that_explains_how_to_start_it(nodes, attached):
    assert (attached.rank, attached.size) == (0, 1)
    said = run(SLICES, nodes[1])
    assert said.startswith("dsm.errors.UsageError: the size of this job is unknown")
    assert "dsm run -n N" in said and "DSM_RANK and DSM_SIZE" in said


def test_programs_without_ranks_get_different_ranks(nodes, attached):
    assert run("import dsm; node = dsm.attach(); print(node.rank, node)", nodes[1]).startswith(
        "1 <dsm.Node 1"
    )


def test_a_rank_without_a_size_leaves_the_size_unknown(nodes):
    assert run("import dsm; print(dsm.attach().rank)", nodes[0], DSM_RANK="5") == "5"
    assert "the size of this job is unknown" in run(SLICES, nodes[0], DSM_RANK="0")


def test_a_barrier_without_parties_needs_a_job_or_a_lone_process(nodes, attached):
    attached.barrier()  # no other worker is attached
    other = start("import dsm; dsm.attach(); print('attached', flush=True); input()", nodes[1])
    try:
        assert other.stdout.readline() == "attached\n"
        with pytest.raises(dsm.UsageError, match="needs parties= here: another worker is attached"):
            attached.barrier()
    finally:
        other.kill()
        other.communicate()


@pytest.mark.parametrize(
    ("rank", "size", "words"),
    [
        ("2", "2", "A job of 2 has ranks 0 to 1"),
        ("0", "0", "DSM_SIZE is '0'"),
        ("0", "two", "DSM_SIZE is 'two'"),
    ],
)
def test_an_invalid_rank_or_size_is_an_error(nodes, rank, size, words):
    assert words in run("import dsm; dsm.attach()", nodes[0], DSM_RANK=rank, DSM_SIZE=size)
