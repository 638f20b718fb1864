"""`--check-races` on programs as they are: it reports a missing barrier, but not a shared page."""

import platform
import random
import re
import subprocess
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from helpers.race_jobs import assert_clean, races_in, run_checked

can_step = pytest.mark.skipif(platform.machine() != "x86_64", reason="only x86-64 can step a thread")

#: Each program needs its `meet()`.  All have parts that meet inside a page.
PROGRAMS = {
    "stencil": """
old, new = node.array("old", (130, 300)), node.array("new", (130, 300))
low, high = 1 + 128 * rank // node.size, 1 + 128 * (rank + 1) // node.size
for step in steps:
    new[low:high] = (old[low - 1 : high - 1] + old[low + 1 : high + 1]) / 2 + 1
    meet()
    old, new = new, old
""",
    "red-black": """
u = node.array("u", 2002)
low, high = 1 + 2000 * rank // node.size, 1 + 2000 * (rank + 1) // node.size
for step in steps:
    first = low + step % 2
    u[first:high:2] = u[first - 1 : high - 1 : 2] + u[first + 1 : high + 1 : 2] * 0 + 1
    meet()
""",
    "streaming": """
f = node.array("f", (9, 32, 50))
mine = slice(32 * rank // node.size, 32 * (rank + 1) // node.size)
for step in steps:
    streamed = np.roll(f, 1, axis=1)[:, mine] + 1
    meet()
    f[:, mine] = streamed
    node.barrier()
""",
    "partial sums": """
sums = node.array("sums", node.size)
for step in steps:
    sums[rank] = step
    node.barrier()
    total = sums.sum()
    meet()
""",
    "columns": """
a = node.array("a", (40, 12 * node.size))
for step in steps:
    a[:, 12 * rank :][:, :12] += 1
    meet()
    edge = a[:, 12 * rank - 1].copy()
    node.barrier()
""",
}
COMPILED = """
import numba

@numba.njit
def relax(u, low, high, colour):
    for i in range(low, high):
        for j in range(1 + (i + colour) % 2, u.shape[1] - 1, 2):
            u[i, j] = (u[i - 1, j] + u[i + 1, j] + u[i, j - 1] + u[i, j + 1]) / 4

u = node.array("u", (66, 100))
relax(u, 0, 0, 0)
node.barrier()
for step in steps:
    relax(u, 1 + 32 * rank, 33 + 32 * rank, step % 2)
    meet()
"""
#: The steps last long enough for the checker's suspects to reach the ranks.
STEPS = "steps = (time.sleep(0.003) or step for step in range(300))\n"
SHAPES = {
    "two nodes": {"ranks": 2, "nodes": 2},
    "one node": {"ranks": 2, "nodes": 1},
    "two ranks on each node": {"ranks": 4, "nodes": 2},
}
CASES = [
    pytest.param(name, shape, consistency, marks=can_step)
    for number, name in enumerate(PROGRAMS)
    for shape, consistency in [("two nodes", "sequential"), (list(SHAPES)[number % 3], "release")]
]


@pytest.fixture
def check(tmp_path, forked_commands):
    return partial(run_checked, tmp_path)


@pytest.mark.parametrize(("name", "shape", "consistency"), CASES)
def test_a_missing_barrier_is_reported(check, name, shape, consistency):
    done = check(f"meet = int\n{STEPS}{PROGRAMS[name]}", "--consistency", consistency, **SHAPES[shape])
    assert (" reads at " in done.stderr, done.returncode) == (True, 66), done.stderr


@pytest.mark.parametrize(("name", "shape", "consistency"), CASES)
def test_ranks_that_share_only_pages_are_not_reported(check, name, shape, consistency):
    code = f"meet = node.barrier\n{STEPS}{PROGRAMS[name]}"
    assert_clean(check(code, "--consistency", consistency, **SHAPES[shape]))


@can_step
@pytest.mark.parametrize(("meet", "status"), [("node.barrier", 0), ("int", 66)])
def test_compiled_loops_are_checked(check, meet, status):
    pytest.importorskip("numba")
    done = check(f"meet = {meet}\n{STEPS}{COMPILED}")
    assert done.returncode == status, done.stderr


@pytest.mark.parametrize("nodes", [1, 2])
def test_the_report_names_elements_lines_and_the_surrounding_barriers(check, nodes):
    code = """
a = node.array("a", (3, 1024))
node.barrier()  # first
if rank == 0:
    a[1, 7] = 1
else:
    seen = a[1, 7]
node.barrier()  # second
"""
    assert races_in(check(code, nodes=nodes)) == {
        "array 'a', element [1, 7]": [
            "rank 0 (node 0) writes: a[1, 7] = 1",
            f"rank 1 (node {nodes - 1}) reads: seen = a[1, 7]",
            "a barrier is missing between: node.barrier()  # first",
            "and: node.barrier()  # second",
        ]
    }


def test_two_writes_on_one_node_are_reported(check):
    done = check('node.array("hits", 1)[0] = rank\nnode.barrier()', nodes=1)
    assert (list(races_in(done)), done.returncode) == (["array 'hits', element [0]"], 66), done.stderr


@pytest.mark.parametrize(
    ("value", "item", "member"),
    [
        ("{'w': np.zeros(9), 'b': [np.eye(40)]}", "obj['b'][0][2, 3]", "member ['b'][0], element [2, 3]"),
        ("types.SimpleNamespace(u=np.eye(70, order='F'))", "obj.u[5, 6]", "member .u, element [5, 6]"),
        ("pandas.DataFrame(dict(n=range(900), x=0.5, y=0.1))", "obj.iat[7, 2]", "column 'y', element [7]"),
    ],
)
def test_a_race_in_a_shared_object_names_the_member(check, value, item, member):
    pytest.importorskip("pandas")
    done = check(f"""
import pandas, types
obj = node.share("obj", {value}) if rank == 0 else node.open("obj", timeout=60)
node.barrier()
{item} = rank + 1.1
node.barrier()
""")
    (title,) = races_in(done)
    assert title.endswith(f"'obj', {member}"), done.stderr


def test_a_read_that_skips_the_lock_is_reported(check):
    code = """
a, lock = node.array("a", 1), node.lock("l")
node.barrier()
for step in range(50):
    with lock if rank == 0 or {is_careful} else memoryview(b""):
        if rank == 0:
            a[0] += 1
        seen = a[0]
    time.sleep(0.001)
"""
    assert_clean(check(code.format(is_careful=True)))
    assert list(races_in(check(code.format(is_careful=False)))) == ["array 'a', element [0]"]


@pytest.mark.parametrize("seed", range(3))
def test_a_random_job_has_only_races_that_vector_clocks_predict(check, seed):
    draw, steps, accesses, racy = random.Random(seed), [], [], set()
    clocks, flags = np.eye(3, dtype=int), np.zeros((2, 3), int)
    for _ in range(150):
        (kind,) = draw.choices(("read", "write", "store", "load", "barrier"), (4, 2, 2, 2, 0.6))
        rank, target = draw.randrange(3), draw.randrange(16 if kind in ("read", "write") else 2)
        steps.append((rank, kind, target))
        if kind == "barrier":
            clocks = clocks.max(axis=0) + np.eye(3, dtype=int)
        elif kind == "store":
            flags[target] = np.maximum(flags[target], clocks[rank])
            clocks[rank, rank] += 1
        elif kind == "load":
            clocks[rank] = np.maximum(flags[target], clocks[rank])
        else:
            for other, epoch, other_kind, other_target in accesses:
                if other_target == target and "write" in (kind, other_kind) and epoch > clocks[rank, other]:
                    racy.add(f"array 'a{target}', element [0]")
            accesses.append((rank, clocks[rank, rank], kind, target))
    code = f"""
arrays, flags = [node.array(f"a{{n}}", 1, "u1") for n in range(16)], [node.atomic(name) for name in "fg"]
for number, (who, kind, target) in enumerate({steps}):
    if kind == "barrier":
        node.barrier()
    if who == rank:
        wait_for(number)
        if kind == "write":
            arrays[target][0] = 1
        elif kind == "read":
            arrays[target][0]
        elif kind != "barrier":
            flags[target].store(1) if kind == "store" else flags[target].load()
        turn.fetch_add(1)
"""
    assert len(racy) < 16
    assert set() < set(races_in(check(code, ranks=3))) <= racy


INSTRUCTIONS = r"""
#include <immintrin.h>
void atomic_add(long *at, long rank) { __atomic_fetch_add(at, 1, __ATOMIC_SEQ_CST); }
void exchange(long *at, long rank) { __atomic_exchange_n(at, rank, __ATOMIC_SEQ_CST); }
void masked_store(long long *at, long rank) {
  _mm256_maskstore_epi64(at, _mm256_set_epi64x(0, 0, -rank, rank - 1), _mm256_set1_epi64x(1));
}
void fill_beside(char *at, long rank) {
  long count = 100;
  at += 100 * rank;
  __asm__ volatile("rep stosb" : "+D"(at), "+c"(count) : "a"(1) : "memory");
}
void vector_beside(char *at, long rank) {
  _mm256_storeu_si256((void *)(at + 4070 + 32 * rank), _mm256_set1_epi8(1));
}
void fill_over(char *at, long rank) { fill_beside(at - rank, rank); }
void vector_over(char *at, long rank) { vector_beside(at - rank, rank); }
"""


@can_step
def test_instructions_count_with_the_bytes_that_they_certainly_use(check, tmp_path):
    if "avx2" not in Path("/proc/cpuinfo").read_text():
        pytest.skip("needs AVX2")
    command = ["cc", "-O2", "-mavx2", "-shared", "-fPIC", "-xc", "-", "-o", tmp_path / "code.so"]
    subprocess.run(command, input=INSTRUCTIONS, text=True, check=True)
    done = check(f"""
import ctypes
code = ctypes.CDLL("./code.so")
arrays = {{name: node.array(name, 8192, "u1") for name in {re.findall(r"(?m)^void (.*?)[(]", INSTRUCTIONS)}}}
for step in range(20):
    node.barrier()
    for name, array in arrays.items():
        code[name](ctypes.c_void_p(array.ctypes.data), ctypes.c_long(rank))
""")
    assert set(races_in(done)) == {"array 'fill_over', element [99]", "array 'vector_over', element [4101]"}


def test_a_program_keeps_its_own_use_of_sigtrap(check):
    code = """
traps = []
signal.signal(signal.SIGTRAP, lambda *_: traps.append(1))
signal.raise_signal(signal.SIGTRAP)
"""
    done = check(f"meet = node.barrier\n{code}{STEPS}{PROGRAMS['red-black']}assert traps == [1]")
    assert ("Not checked: any but the first read" in done.stderr, done.returncode) == (True, 0), done.stderr


def test_a_barrier_in_another_thread_is_listed_as_a_limit(check):
    done = check("""
import threading
node.array("a", 2)[rank] = 1
(thread := threading.Thread(target=node.barrier)).start()
thread.join()
""")
    assert "Not checked: accesses on different hosts after a barrier" in done.stderr


@can_step
def test_a_few_fast_steps_are_enough_for_a_small_array(check):
    done = check("""
w = node.array("w", 150)
node.barrier()  # before the loop
for step in range(3):
    w[node.part(150)] = step
    total = w[::-1].sum()
    node.barrier()
""")
    (lines,) = races_in(done).values()
    assert lines[-1] == "a barrier is missing between two synchronizations: node.barrier()"


def test_an_unlock_does_not_wait_for_the_manager_without_the_check_of_all_writes(check):
    """Otherwise a tight loop returns to the lock too late to keep it on its node."""
    done = check("""
manager = node._attachment.attached.manager_pid
node.array("a", 2)[rank] = 1
if rank:
    with node.lock("l"):
        os.kill(manager, signal.SIGSTOP)
    os.kill(manager, signal.SIGCONT)
""")
    assert_clean(done)
