"""`--check-races` on `release` memory: which writes it reports and accepts, and how the job ends."""

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
from functools import partial

import numpy as np
import pytest

from dsm.errors import UsageError
from dsm.protocol.wire.races import ReportRaces
from dsm.system.network import control_socket
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.kernels import SMALL
from helpers.race_jobs import PREAMBLE, assert_clean, races_in, run_checked
from helpers.release_programs import count_hit

# Ranks add different amounts, because the check may miss two stores of the same value.
COUNTER = 'hits = node.array("hits", 1, "i8")\nhits[0] += 2**rank\n'


@pytest.fixture
def check(tmp_path, monkeypatch, forked_commands):
    monkeypatch.setenv("DSM_CONSISTENCY", "release")
    return partial(run_checked, tmp_path)


def both(source):
    return [f"rank {rank} (node {rank}) writes: {source}" for rank in range(2)]


CLASSICS = """
hits, grid = node.array("hits", 3, "i8"), node.array("grid", (100, 90))
halves = node.array("halves", (2, 1024))
total = grid.sum()
node.barrier()
wait_for({wait})
for _ in range(1000):
    hits[2] += 2**rank
grid[50 * rank :][:52] = rank + 1.1
halves[rank] = 2.1
halves[1 - rank] = 3.7
{then}
turn.fetch_add(1)
"""


@pytest.mark.parametrize(
    ("wait", "then", "options"),
    [
        pytest.param("0", "node.barrier()", (), id="default"),
        pytest.param("rank", "node.release()", (), id="first rank first"),
        pytest.param("1 - rank", "node.release()", (), id="last rank first"),
        pytest.param("0", "os._exit(0)", (), id="never released"),
        pytest.param("0", "", ("--replicas", "1"), id="replicas"),
        pytest.param("0", "", ("-x", "DSM_SINGLE_WRITER=off"), id="kept homes"),
    ],
)
def test_the_report_names_elements_ranks_and_lines(check, wait, then, options):
    done = check(CLASSICS.format(wait=wait, then=then), *options)
    assert races_in(done) == {
        "array 'hits', element [2]": both("hits[2] += 2**rank"),
        "array 'grid', element [50, 0] (and others up to element [51, 89])": both(
            "grid[50 * rank :][:52] = rank + 1.1"
        ),
        "array 'halves', element [0, 0] (and others up to element [1, 1023])": [
            "rank 0 (node 0) writes: halves[rank] = 2.1",
            "rank 1 (node 1) writes: halves[1 - rank] = 3.7",
        ],
    }, done.stderr
    assert "found 3 races" in done.stderr
    assert done.returncode == 66


def test_writes_next_to_a_critical_section_are_not_ordered_by_it(check):
    done = check("""
before, after = (node.array(name, 1, "i8", home=1) for name in ("before", "after"))
lock = node.lock("lock")
wait_for(rank)
before[0] += 2**rank
with lock:
    pass
after[0] += 2**rank
turn.fetch_add(1)
node.barrier()
""")
    assert set(races_in(done)) == {"array 'before', element [0]", "array 'after', element [0]"}, done.stderr


def test_heap_blocks_large_pages_and_additions_are_reported(check):
    done = check("""
heap = node.heap("h", consistency="release")
small = node.broadcast([heap.alloc(64), heap.alloc(64)][1] if rank == 1 else None, root=1)
wide, sums = node.array("wide", 50_000, page_size=65536), node.array("sums", 9, "i8", home=0)
node.barrier()
small.array(64, "u1")[5] = rank + 1
wide[33_333] = rank + 1.1  # \x1b[2J
if rank == 0:
    print(hex(small.address))
    node.add_at(sums, [4], 1)
else:
    sums[4] += 2
node.barrier()
""")
    races = races_in(done)
    assert set(races) == {
        f"heap 'h', byte 5 of the block at {done.stdout.strip()}",
        "array 'wide', element [33333]",
        "array 'sums', element [4]",
    }, done.stderr
    assert races["array 'sums', element [4]"][0] == "a call of add_at, served by node 0"
    assert races["array 'wide', element [33333]"] == both(r"wide[33_333] = rank + 1.1  # \x1b[2J")


def test_the_line_of_a_page_that_stayed_writable_is_marked(check):
    done = check("""
a = node.array("a", 3, "i8")
with node.pin(a, write=True):
    node.release()
    a[2] = rank + 1
""")
    assert done.stderr.count("or in a later step  with node.pin(a, write=True):") == 2, done.stderr


def test_the_release_of_another_worker_marks_no_line(check):
    code = """
def wait_for_file(name):  # a thread with a pin may not use an atomic
    while not os.path.exists(name):
        time.sleep(0.001)
a = node.array("a", 3, "i8")
if rank == 0:
    with node.pin(a, write=True):
        os.mkdir("pinned"); wait_for_file("released")
        a[2] = 1
elif rank == 1:
    wait_for_file("pinned"); node.release(); os.mkdir("released")
else:
    a[2] = 2
"""
    lines = ["rank 0 (node 0) writes: with node.pin(a, write=True):", "rank 2 (node 1) writes: a[2] = 2"]
    done = check(code, ranks=3)
    assert races_in(done) == {"array 'a', element [2]": lines}, done.stderr


def test_all_workers_of_a_node_that_could_have_written_are_named(check):
    done = check(COUNTER + "turn.fetch_add(1); wait_for(3)", ranks=3)
    (writers,) = races_in(done).values()
    assert [it.partition(" writes")[0] for it in writers] == [
        "rank 0 (node 0)",
        "or rank 1 (node 0)",
        "rank 2 (node 1)",
    ]


def test_the_report_is_bounded_and_covers_small_and_destroyed_arrays(check):
    done = check("""
arrays = [node.array(f"a{number}", 1, "i8") for number in range(150)]
for each in arrays[135:]:  # these would be packed
    each[0] += 2**rank
turn.fetch_add(1); wait_for(2)
for each in arrays[135 + rank :: 2]:
    node.destroy(each)
""")
    assert len(races_in(done)) == 10
    assert "found more than 10 races" in done.stderr


@pytest.mark.parametrize("seed", range(3))
def test_a_random_job_has_exactly_the_races_that_vector_clocks_predict(check, seed):
    draw, steps, last, racy = random.Random(seed), [], {}, set()
    clocks, flags = np.eye(3, dtype=int), np.zeros((2, 3), int)
    for _ in range(200):
        rank, (kind,) = draw.randrange(3), draw.choices(("write", "store", "load"), (1, 3, 3))
        target = draw.randrange(10 if kind == "write" else 2)
        steps.append((rank, kind, target))
        if kind == "store":
            flags[target] = np.maximum(flags[target], clocks[rank])
            clocks[rank, rank] += 1
        elif kind == "load":
            clocks[rank] = np.maximum(flags[target], clocks[rank])
        else:
            writer, epoch = last.get(target, (rank, 0))
            if epoch > clocks[rank, writer]:
                racy.add(f"array 'a{target}', element [0]")
            last[target] = rank, clocks[rank, rank]
    code = f"""
arrays, flags = [node.array(f"a{{n}}", 1, "u1") for n in range(10)], [node.atomic(name) for name in "fg"]
for number, (who, kind, target) in enumerate({steps}):
    if who == rank:
        wait_for(number)
        if kind == "write":
            arrays[target][0] = number + 1
        else:
            flags[target].store(1) if kind == "store" else flags[target].load()
        turn.fetch_add(1)
wait_for(200)
"""
    assert 0 < len(racy) < 10
    assert set(races_in(check(code, ranks=3, nodes=3))) == racy


def test_a_race_is_found_in_evicted_pages(check, tmp_path):
    code = """
a = node.array("a", 6 << 20)
a[rank * (3 << 20) :][: (3 << 20) + 1] = rank + 1.1
node.barrier()
"""
    done = check(code, "--memory", "16M", "--spill", str(tmp_path))
    assert list(races_in(done)) == [f"array 'a', element [{3 << 20}]"], done.stderr


ORDERED = """
import multiprocessing
a, turns = node.array("a", 2, "i8", home=1), iter(range(1, 1000))

def hand_over(give, take):
    number = next(turns)
    node.barrier()
    if rank == 0:
        a[0] += 1
        give()
        turn.store(number)
    elif rank == 1:
        wait_for(number)
        take()
        a[0] += 1
    node.barrier()

event, units, flag = node.event("e"), node.semaphore("s", 0), node.atomic("f")
hand_over(event.set, event.wait)
hand_over(units.release, units.acquire)
hand_over(lambda: flag.store(1), flag.load)
hand_over(node.release, node.acquire)
for section in (lambda: node.lock("l"), node.rwlock("rw").write, lambda: node.condition("c")):
    for _ in range(30):
        with section():
            a[0] += 1
    node.barrier()
for meet in (node.allreduce, node.broadcast, node.allgather):
    for step in range(6):
        if step % node.size == rank:
            a[0] += 1
        meet(np.ones(10**step))
results = node.array("results", 20, "i8")
for _ in range(3):
    for task in node.tasks(20):
        results[task] += 1
    node.barrier()

interleaved = node.array("interleaved", 10_000, "u1")
for step in range(20):
    interleaved[(rank + step) % node.size :: node.size] += 1
    node.barrier()
assert (interleaved == 20).all()

if rank == 0:
    a[1] = 100
    node.add_at(a, [1], 1)
    a[1] += 1
node.barrier()
for _ in range(5):
    node.add_at(a, [1], 1)
    node.rehome(a)
node.barrier()
assert a[1] == 102 + 5 * node.size

np.save(f"ones{rank}.npy", np.ones(9))
for name, create in {
    "copied": lambda: node.from_array("copied", np.ones(9)),
    "loaded": lambda: node.load("ones0.npy", "loaded"),
}.items():
    filled = create() if rank == 0 else node.open(name, timeout=60)
    filled[rank] += 1
    assert filled[rank] == 2

heap = node.heap("h", consistency="release")
block, number = node.broadcast(heap.alloc(1 << 20) if rank == 0 else None), next(turns)
address = block.address
if rank == 1:
    block.array(9, "u1")[:] = 1
    heap.free(block)
    turn.store(number)
elif rank == 0:
    wait_for(number)
    block = heap.alloc(1 << 20)
    assert block.address == address
    block.array(9, "u1")[:] = 2

def add_in_child():
    results[rank] += 1

child = multiprocessing.get_context("fork").Process(target=add_in_child)
child.start(); child.join()
node.barrier()
results[(rank + 1) % node.size] += 1
node.barrier()
"""


@pytest.mark.parametrize(("ranks", "options"), [(2, ()), (4, ()), (2, ("--replicas", "1"))])
def test_every_kind_of_synchronization_orders_writes(check, ranks, options):
    done = check(ORDERED, "-x", "PYTHONWARNINGS=ignore::DeprecationWarning", *options, ranks=ranks)
    assert_clean(done)


def test_the_kernels_have_no_race(check):
    done = check(f"""
from dsm.bench.kernels.running import run_shared
for name, (size, steps) in {SMALL}.items():
    for is_rewritten in False, True:
        run = run_shared(node, name, "release", size, steps, None, str(is_rewritten), is_rewritten)
        if rank == 0:
            run.check()
""")
    assert_clean(done)


def test_scattered_writes_are_checked(check):
    done = check("""
table, random = node.array("table", (4096, 512), "i8"), np.random.default_rng(rank)
table[node.part(table)] = 1
for step in range(10):
    node.barrier()
    table[random.choice(4096, 200, replace=False), rank] += 1
table[1234, 7] += 2**rank
node.barrier()
assert table[:, :2].sum() == 2 * (4096 + 2000)
""")
    assert (list(races_in(done)), done.returncode) == (["array 'table', element [1234, 7]"], 66), done.stderr


SPARSE_UPDATES = """
table = node.array("table", (80_000, 64), "i8")
for filler in range(node.size):  # no rank may claim the next one's part
    table[node.part(table) if filler == rank else slice(0)] = 1
    node.barrier()
draws = np.random.default_rng(0).permutation(80_000)[: 20 * node.size * 500].reshape(20, node.size, 500)
for step, rows in enumerate([*draws, *draws[:, ::-1]]):
    node.barrier()
    table[rows[rank]] += 1
node.barrier()
"""


@pytest.mark.parametrize("nodes", [2, 3])
def test_sparse_updates_stay_remote_and_are_ordered_by_barriers(check, nodes):
    code = """
counts = node.statistics()
assert counts.rows_remote > 15_000 and counts.pages_in < 2000, counts
node.barrier()
assert (table[draws.ravel()] == 3).all() and table.sum() == 64 * (80_000 + 2 * draws.size)
"""
    done = check(SPARSE_UPDATES + code, ranks=nodes, nodes=nodes)
    assert_clean(done)
    assert f"the writes of {nodes} nodes" in done.stderr


@pytest.mark.parametrize("first", [0, 1])
def test_a_remote_store_of_the_same_value_still_races(check, first):
    code = f"""
rows, before = np.append(draws[0, rank], 77), node.statistics().rows_remote
wait_for(rank != {first})
table[rows] = 7
turn.fetch_add(1)
assert node.statistics().rows_remote > before
node.barrier()
"""
    done = check(SPARSE_UPDATES + code)
    race = "array 'table', element [77, 0] (and others up to element [77, 63])"
    assert (races_in(done), done.returncode) == ({race: both("table[rows] = 7")}, 66), done.stderr


def test_a_checked_loop_keeps_its_copies(check):
    done = check("""
a, seen = node.array("a", (400, 900)), []
for step in range(30):
    a[rank::2] += 1.1  # both nodes write to most pages
    node.barrier()
    seen.append(node.statistics().pages_in)
assert seen[10] == seen[-1] and np.allclose(a, 33), seen
node.barrier()
a[7, 7] += 2**rank
node.barrier()
""")
    assert (list(races_in(done)), done.returncode) == (["array 'a', element [7, 7]"], 66), done.stderr


@pytest.mark.parametrize("options", [(), ("--replicas", "1")])
def test_a_late_race_gets_its_own_ranks_and_line(check, options):
    code = """
a, busy = node.array("a", 20, "i8"), node.array("busy", 10_000)
for step in range(100):
    busy[rank :: node.size] += 1
    node.barrier()
a[10 + rank] = 1
node.barrier()
if rank in (0, 7):
    a[0] += 2**rank
node.barrier()
"""
    done = check(code, *options, ranks=8)
    lines = [f"rank {rank} (node {rank // 4}) writes: a[0] += 2**rank" for rank in (0, 7)]
    assert races_in(done) == {"array 'a', element [0]": lines}, done.stderr


def test_an_addition_hides_no_earlier_race_in_its_page(check):
    done = check("""
a = node.array("a", 512, "i8", home=0)
node.barrier()
a[0] = rank + 1
turn.fetch_add(1)
wait_for(2 if rank else 3)
node.add_at(a, [100], 1)
turn.fetch_add(1)
node.barrier()
""")
    assert list(races_in(done)) == ["array 'a', element [0]"], done.stderr


@pytest.mark.slow
def test_evicted_changes_do_not_collect_in_the_manager(check, tmp_path):
    code = """
a, sizes = node.array("a", 4 << 20, "i8"), []
for _ in range(32):
    a += 1
    with open(f"/proc/{node._attachment.attached.manager_pid}/status") as status:
        sizes += [int(line.split()[1]) >> 10 for line in status if line.startswith("RssAnon")]
assert sizes[-1] - sizes[19] < 24 and (a == 32).all(), sizes  # each pass has 4 MiB of changes
"""
    done = check(code, "--memory", "16M", "--spill", str(tmp_path), ranks=1, nodes=1)
    assert done.returncode == 0, done.stderr


def test_a_resumed_job_has_no_race_with_its_checkpoint(check):
    code = """
a = node.array("a", (2, 200_000))
for node.step in range(node.step, node.step + 3):
    a[(rank + node.step) % 2] += 1.1
    node.barrier()
"""
    for _ in range(2):
        done = check(code, "--checkpoint", "saved", "--every", "0", "--resume")
        assert "no race found" in done.stderr.splitlines()[-1]


def test_a_job_with_nothing_to_check_is_told_so(check):
    done = check(COUNTER, ranks=1, nodes=1)
    assert (done.stderr.count("nothing to check for races"), done.returncode) == (1, 0)


def test_a_failed_job_gets_the_report_and_keeps_its_status(check):
    done = check(COUNTER + "turn.fetch_add(1); wait_for(2); raise SystemExit(3)")
    assert (len(races_in(done)), done.returncode) == (1, 3)


@pytest.mark.parametrize("how", ["SIGKILL", "SIGSTOP"])
def test_a_lost_node_makes_the_check_incomplete(check, how):
    code = f"""
node.array("a", 1)
node.barrier()
if rank == 1:
    os.kill(node._attachment.attached.manager_pid, signal.{how})
os._exit(0)
"""
    done = check(code, "--page-timeout", "2")
    assert done.stderr.count("the race check is incomplete") == 1
    assert "no race found" not in done.stderr
    assert done.returncode


STOP_LAST_NODE = """
wide = node.array("wide", 1 << 20)
wide[rank :: node.size] = 1
node.barrier()
wide[rank :: node.size] = 2  # its release will need every node
os.mkdir(f"passed {rank}")
if rank == node.size - 1:
    while not all(os.path.exists(f"passed {it}") for it in range(rank)):
        time.sleep(0.001)
    os.kill(node._attachment.attached.manager_pid, signal.SIGSTOP)
    os.mkdir("stopped")
while not os.path.exists("stopped"):
    time.sleep(0.001)
"""


@pytest.mark.parametrize("nodes, page_timeout, status", [(2, "2", 0), (3, "2", 0), (2, "60", 3)])
def test_a_stopped_node_does_not_hide_the_races_that_others_have_found(check, nodes, page_timeout, status):
    code = COUNTER + STOP_LAST_NODE + f"os._exit({status})"
    done = check(code, "--page-timeout", page_timeout, ranks=nodes, nodes=nodes)
    assert list(races_in(done)) == ["array 'hits', element [0]"]
    assert re.findall(r"node (\d) did not answer", done.stderr) == [str(nodes - 1)]
    assert done.returncode == (status or 66)


# -- without dsm run ---------------------------------------------------------------------------------------


C_HANDLER = """
import ctypes
libc = ctypes.CDLL(None)
libc.strdup.restype = ctypes.c_void_p
libc["__cxa_atexit"](libc.perror, ctypes.c_void_p(libc.strdup(b"C has cleaned up")), None)
"""


def run_rank(cluster, rank, code, size="2"):
    place = {"DSM_NODE": cluster.managers[rank].socket, "DSM_RANK": size and str(rank), "DSM_SIZE": size}
    environment = os.environ | place | {"DSM_CONSISTENCY": "release"}
    command = [sys.executable, "-c", PREAMBLE + code]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stderr


def test_the_first_node_decides_and_each_job_gets_its_own_report(monkeypatch):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    with Cluster(workers=0) as cluster:
        monkeypatch.delenv("DSM_CHECK_RACES")
        cluster.add_node()
        assert run_rank(cluster, 0, COUNTER) == (0, "")
        status, report = run_rank(cluster, 1, C_HANDLER + COUNTER + "node.close()")
        assert "C has cleaned up" in report
        assert (status, report.splitlines()[0]) == (66, "dsm: race in array 'hits', element [0]")
        apart = 'node.array("apart", 2)[rank] = 1'
        assert [run_rank(cluster, rank, apart) for rank in range(2)] == [
            (0, ""),
            (0, "dsm: no race found in a sample of the accesses of 2 ranks, or in the writes of 2 nodes\n"),
        ]


def test_a_bystander_leaves_the_races_of_a_running_job(monkeypatch):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    with Cluster(nodes=2, workers=0) as cluster:
        cluster.workers += [Worker(cluster.managers[rank].socket, rank, 2, None) for rank in range(2)]
        cluster.all(count_hit)
        for _ in range(2):
            assert "race in array 'hits'" in run_rank(cluster, 0, "", size="")[1]


def test_ranks_that_end_together_wait_for_a_stopped_node_at_the_same_time(monkeypatch):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    with Cluster(nodes=2, workers=0) as cluster, contextlib.ExitStack() as stack:
        first, second = cluster.managers
        os.kill(second.pid, signal.SIGSTOP)
        stack.callback(os.kill, second.pid, signal.SIGCONT)
        sockets = [stack.enter_context(control_socket.connect(first.socket, 30)) for _ in range(30)]
        for rank, connection in enumerate(sockets):
            control_socket.send_call(connection, 1, ReportRaces(rank, len(sockets), timeout_s=2))
        reports = [control_socket.receive_answer(it)[0].body for it in reversed(sockets)]
    assert [it.gaps for it in reports if it.is_final] == [["node 1 did not answer"]]


def test_a_cluster_without_the_check_refuses_nodes_and_workers_that_ask_for_it(monkeypatch):
    with Cluster(workers=0) as cluster:
        monkeypatch.setenv("DSM_CHECK_RACES", "on")
        assert "UsageError: cannot attach with DSM_CHECK_RACES" in run_rank(cluster, 0, "")[1]
        with pytest.raises(UsageError, match="cannot join with --check-races"):
            cluster.add_node()
