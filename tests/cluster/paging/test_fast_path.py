"""Real managers take the fast path for simple faults, and programs behave the same with and without it."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
from pathlib import Path

import pytest

from dsm.errors import PageTimeoutError
from dsm.testing import Cluster
from helpers import release_programs, sequential_programs
from helpers.frames import frame_files
from helpers.sequential_programs import ITEMS
from helpers.waiting import wait_until

_LINUX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
#: Pages that are too far apart and too irregular for read-ahead.
PAGES = [16 * block for block in random.Random(1).sample(range(512), 40)]


@pytest.fixture(scope="module", params=[True, False], ids=["on", "off"])
def three(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSM_FAST_PATH", str(int(request.param)))
        with Cluster(nodes=3) as cluster:
            cluster.is_short = request.param
            yield cluster


def _visit(node, name, options, value):
    """Write `value`, unless it is None, to the second item of each page; return the first two items."""
    array = node.array(name, (8192, ITEMS), "i8", **options)
    if value is not None:
        for page in PAGES:
            array[page, 1] = value
    return [array[page, :2].tolist() for page in PAGES]


def _number_pages(node, name, options):
    array = node.array(name, (8192, ITEMS), "i8", **options)
    for page in PAGES:
        array[page, 0] = page


def _destroy(node, name):
    node.destroy(name)


def _statistics(node):
    node.barrier()
    return node.statistics()


@pytest.mark.parametrize("home", range(3))
@pytest.mark.parametrize("value", [None, 7])
def test_cold_faults_take_the_fast_path_wherever_the_directory_is(three, home, value):
    array = f"{home} {value}", {"consistency": "sequential", "home": home}
    three.workers[1].call(_number_pages, *array)
    before = three.all(_statistics)
    assert three.workers[0].call(_visit, *array, value) == [[page, value or 0] for page in PAGES]
    after = three.all(_statistics)

    def grown(node, counter):
        return getattr(after[node], counter) - getattr(before[node], counter)

    assert grown(0, "pages_in") == grown(1, "pages_out") == len(PAGES)
    for count in grown(0, "short_faults"), grown(1, "short_requests"), grown(home or 1, "short_requests"):
        # The engine adopts a fault whenever a timer or another message wakes it.
        assert count > len(PAGES) // 2 if three.is_short else count == 0
    three.all(_statistics)
    three.workers[1].call(_visit, *array, 9)  # faults only if C has revoked this worker's write access
    three.all(_statistics)
    assert three.workers[0].call(_visit, *array, None) == [[page, 9] for page in PAGES]
    # Otherwise the barrier's plan would move these pages during the next case.
    three.workers[0].call(_destroy, array[0])


def test_a_page_leaves_only_after_every_worker_has_lost_access(four):
    writer, _, *holders = four.workers
    for holder in holders:
        holder.call(_number_pages, "mapped twice", {})
    os.kill(holders[1].pid, signal.SIGSTOP)
    try:
        wait_until(lambda: _is_stopped(holders[1].pid))
        written = writer.start(_visit, "mapped twice", {}, 2)
        with pytest.raises(PageTimeoutError):
            written.result(0.2)
        assert holders[0].call(_pages_out) == 0
    finally:
        os.kill(holders[1].pid, signal.SIGCONT)
    expected = [[page, 2] for page in PAGES]
    assert written.result() == expected
    assert [holder.call(_visit, "mapped twice", {}, None) for holder in holders] == [expected] * 2


def _pages_out(node):
    return node.statistics().pages_out


def _is_stopped(pid):
    return all("\nState:\tT" in each.read_text() for each in Path(f"/proc/{pid}/task").glob("*/status"))


def _scan(node, pages, value=None):
    """Fill the first pages of an array with `value`, unless it is None; return the sum of their bytes."""
    front = node.array("ones", (8192, 4096), "u1", consistency="sequential", home=1)[:pages]
    if value is not None:
        front[:] = value
    return sum(int(page.sum()) for page in front)


def _unfilled_bytes(manager):
    """Return the number of bytes in a manager's frames that have memory, but no data."""
    return sum(file.stat().st_blocks * 512 - file.read_bytes().count(1) for file in frame_files(manager.pid))


def _allocates_ahead():
    """Stop the sender in the middle of a scan; return whether the receiver allocates further frames."""
    with Cluster(nodes=2) as cluster:
        (reader, writer), (receiver, sender) = cluster.workers, cluster.managers
        writer.call(_scan, 8192, 1)
        reader.call(_scan, 1024)
        wait_until(lambda: _unfilled_bytes(receiver) <= 0)
        os.kill(sender.pid, signal.SIGSTOP)
        try:
            total = reader.start(_scan, 8192)
            with contextlib.suppress(AssertionError):
                wait_until(lambda: _unfilled_bytes(receiver) >= 1 << 20, 3)
            is_ahead = _unfilled_bytes(receiver) >= 1 << 20
        finally:
            os.kill(sender.pid, signal.SIGCONT)
        assert total.result() == 8192 * 4096
        assert _unfilled_bytes(receiver) == 0
        return is_ahead


def _peterson(node, rounds):
    """Count under Peterson's lock, on new pages in each round.  The third node is only a directory node."""
    cells = node.array("peterson", (rounds * 64, ITEMS), "i8", home="block")[:, 0]
    pages = random.Random(2).sample(range(0, len(cells), 16), 4 * rounds)
    me, other = node.rank, 1 - node.rank
    for at in range(0, len(pages), 4):
        *wants, turn, count = pages[at : at + 4]
        node.barrier()
        for _ in range(3 if me < 2 else 0):
            cells[wants[me]] = 1
            cells[turn] = other
            while cells[wants[other]] and cells[turn] == other:
                os.sched_yield()
            cells[count] += 1
            cells[wants[me]] = 0
    node.barrier()
    return {int(cells[count]) for count in pages[3::4]}


def _fill_front(node, page_size, length):
    page = node.array(f"front {page_size}", page_size, "u1", page_size=page_size, consistency="sequential")
    page[:length], page[length:] = 7, 0


def _read_front(node, page_size, is_prefetched):
    """Return the number of leading sevens and trailing zeros, and the bytes that have arrived."""
    page = node.array(f"front {page_size}", page_size, "u1", page_size=page_size, consistency="sequential")
    before = node.statistics().message_bytes_in
    if is_prefetched:  # the engine receives the page
        node.prefetch(page)
    data = page.tobytes()
    counts = [page_size - len(rest) for rest in (data.lstrip(b"\7"), data.rstrip(b"\0"))]
    return *counts, node.statistics().message_bytes_in - before


@pytest.mark.parametrize("is_prefetched", [False, True])
@pytest.mark.parametrize("page_size", [4096, 16384, 32768])
def test_a_page_arrives_whole_although_its_trailing_zeros_are_not_sent(three, page_size, is_prefetched):
    writer, reader, _ = three.workers
    for length in page_size, page_size - 1, 129, 128, 1, 0:
        writer.call(_fill_front, page_size, length)
        sevens, zeros, received = reader.call(_read_front, page_size, is_prefetched)
        assert (sevens, zeros) == (length, page_size - length)
        if page_size <= 16384:
            assert received < length + 2000


def test_petersons_lock_excludes(three):
    assert three.all(_peterson, 12) == [{6}] * 3


def _soak(node, consistency, rounds):
    """Increment this rank's item on random pages, and check random pages after each barrier."""
    array = node.array(f"soak {consistency}", (8192, ITEMS), "i8", consistency=consistency)
    common, own = random.Random(3), random.Random(node.rank)
    expected = {page: [0] * node.size for page in PAGES}
    for _ in range(rounds):
        for rank in range(node.size):
            for page in common.sample(PAGES, 8):
                expected[page][rank] += 1
                if rank == node.rank:
                    array[page, rank] += 1
        node.barrier()
        for page in own.sample(PAGES, 8):
            assert array[page, : node.size].tolist() == expected[page]
        node.barrier()


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_random_scattered_accesses_see_every_write(three, consistency):
    three.all(_soak, consistency, 10)


def test_random_programs_under_locks(three):
    three.all(sequential_programs.random_walk, 1, 15)
    three.all(release_programs.handed_over, 10)
