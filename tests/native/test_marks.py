"""Marks that a worker reports only after it has read the page (marks.c)."""

from __future__ import annotations

from textwrap import dedent

import pytest

_HELPERS = """
    import time

    def mark(page):
        manager.grant(1, page, 1, _native.READ | _native.LEAVES, page)

    def await_reports(count):
        pages, deadline = [], time.monotonic() + 20
        while len(pages) < count:
            assert time.monotonic() < deadline
            pages += [event[4] for event in manager.log() if event[2] == _native.OP_TOUCHED]
        return sorted(pages)

    def timers():
        names = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
        return sum(os.path.islink(name) and "timerfd" in os.readlink(name) for name in names)
"""


@pytest.fixture
def run(run):
    return lambda script: run(dedent(_HELPERS) + dedent(script))


def test_a_marked_page_is_reported_once_and_then_needs_no_command(run):
    run("""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.frames[:] = 7
            commands = 0
            for _ in range(20):
                mark(1)
                assert r.bytes[PAGE] == 7
                assert await_reports(1) == [1]
                commands += len(manager.lower_runs(1, [[1, 1]], 0))
            assert commands < 20, "only a thread that was preempted before its read maps the page again"
            assert not manager.log()
    """)


def test_a_marked_page_stays_readable_until_it_is_revoked(run):
    run("""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.frames[:] = 7
            mark(1)
            r.bytes[PAGE]
            await_reports(1)
            assert r.bytes[PAGE] == 7 and not manager.log()
    """)


@pytest.mark.parametrize("count", [2, 16, 40])
def test_every_marked_page_is_reported(run, count):
    run(f"""
        node = Node(); r = node.region(pages=80)
        with running(node) as manager:
            pages = list(range(0, 2 * {count}, 2))
            for page in pages:
                mark(page)
            r.bytes[: 2 * {count} * PAGE : 2 * PAGE].sum()
            assert await_reports({count}) == pages
    """)


def test_the_timer_is_closed_in_a_child_and_at_a_stop(run):
    run("""
        node = Node()
        with running(node):
            with_worker = timers()
            if not (child := os.fork()):
                os._exit(timers())
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == with_worker - 1
            _native.worker_stop()
            assert timers() == with_worker - 1
    """)
