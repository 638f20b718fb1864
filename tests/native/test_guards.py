"""Guard regions keep scattered pages from splitting memory maps, and never allow an extra access."""

from __future__ import annotations

import mmap

import pytest

MADV_GUARD_INSTALL = 102

#: The kernel reports the real access to a page as the result of a system call.
ACCESS = """
    import random
    scratch = fake.memfd("scratch", 1)
    def access(page):
        byte = r.bytes[page << r.shift :][:1]
        for level, call in (_native.WRITE, os.preadv), (_native.READ, os.pwritev):
            try:
                call(scratch, [byte], 0)
                return level
            except OSError as error:
                assert error.errno == errno.EFAULT
        return 0
    def scatter():
        r.bytes[4096 << r.shift :: 2 << r.shift] = 1
"""


@pytest.fixture(autouse=True)
def _needs_guards():
    with mmap.mmap(-1, mmap.PAGESIZE) as page:
        try:
            page.madvise(MADV_GUARD_INSTALL)
        except OSError:
            pytest.skip("this kernel has no guard regions for shared memory")


@pytest.mark.parametrize("write", [0, 1])
def test_scattered_pages_stay_mapped_beyond_the_limit_of_maps(run, write):
    run(f"""
        node = Node(); r = node.region(pages=20_000)
        with running(node, worker=dict(map_limit=5000)) as manager:
            for _ in range(2):
                helper.touch(r.address, 10_000, 2 * PAGE, {write}, 1, 1, 0)
            counters, _ = manager.statistics()
            assert counters["merges"] == counters["faults_local"] == 0
            assert r.applied()[::2].all() and len(fake.maps()) < 4200
    """)


@pytest.mark.parametrize(("shift", "limit"), [(12, 60_000), (12, 4200), (14, 60_000)])
def test_the_kernel_allows_exactly_the_applied_access_after_random_changes(run, shift, limit):
    run(f"""{ACCESS}
    node = Node(); r = node.region(pages=12288, shift={shift}); draw = random.Random(0)
    with running(node, worker=dict(map_limit={limit})) as manager:
        scatter()
        for step in range(4000):
            page, count = draw.randrange(700), draw.choice([1] * 30 + [2, 3, 16, 17, 300])
            if draw.random() < 0.5:
                manager.lower(1, page, count, draw.choice([0, 0, 0, _native.READ]))
            else:
                manager.grant(1, page, count, draw.choice([_native.READ, _native.WRITE, _native.WRITE]))
                _native.region_apply(1, page, count)
            if step % 50 == 0:
                assert list(map(access, range(1024))) == list(r.applied()[:1024]), step
                assert len(fake.maps()) < {limit} + 50
    """)


def test_a_guard_stays_when_its_frame_is_freed(run):
    run(f"""{ACCESS}
    import mmap
    node = Node(); r = node.region(pages=12288)
    with running(node) as manager:
        scatter()
        mmap.mmap(r.frames_fd, r.size).madvise(mmap.MADV_REMOVE)
        assert list(map(access, range(4096, 12288))) == [_native.WRITE, 0] * 4096
    """)


def test_a_guarded_page_does_not_become_writable_in_a_read_only_region(run):
    run(f"""{ACCESS}
    node = Node(); r = node.region(pages=12288)
    with running(node) as manager:
        scatter()
        _native.region_refuse_stores(1, CLOSED, True)
        manager.grant(1, 12001, 1, _native.WRITE)
        _native.region_apply(1, 12001, 1)
        assert access(12001) == _native.READ
    """)


def test_a_guarded_page_can_be_poisoned_and_granted_later(run):
    run(f"""{ACCESS}
    node = Node(); r = node.region(pages=12288)
    with running(node, refuse={{"12001": 4}}) as manager:
        scatter()
        assert r.bytes[12001 * PAGE] == 255
        manager.grant(1, 12001, 1, _native.WRITE)
        _native.region_apply(1, 12001, 1)
        assert access(12001) == _native.WRITE and r.bytes[12001 * PAGE + 1] == 0
    """)
