"""The error of a failed access is raised before the function that made the access returns."""

import asyncio
import cProfile
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from dsm.errors import Status

NUMBERS = itertools.count()


@pytest.fixture(params=[1, 5000], ids=["with the lock", "without the lock"])
def lost(request, node, needs_fake):
    """Return a lost array.  numpy releases the interpreter's lock only to fill the larger one."""
    return node.array(f"status-{Status.PAGE_LOST:d}-last-{next(NUMBERS)}", request.param)


def test_a_pool_task_fails_and_the_pool_continues(lost):
    def task():
        lost[:] = 1

    with ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(task).exception(20), dsm.PageLostError)
        assert pool.submit(int).result(20) == 0


def test_a_thread_reports_the_error(lost, monkeypatch):
    class Filler(threading.Thread):
        def run(self):
            lost[:] = 1

    reported, thread = [], Filler()
    monkeypatch.setattr(threading, "excepthook", reported.append)
    thread.start()
    thread.join()
    assert [type(each.exc_value) for each in reported] == [dsm.PageLostError]


def test_a_coroutine_fails(lost):
    async def task():
        lost[:] = 1

    async def main():
        done, _ = await asyncio.wait([asyncio.create_task(task())], timeout=20)
        return done.pop().exception()

    assert isinstance(asyncio.run(main()), dsm.PageLostError)


def test_a_generator_does_not_yield_poison(lost):
    seen = []
    with pytest.raises(dsm.PageLostError):
        seen.extend(lost + each for each in range(2))
    assert seen == []


def test_a_finalizer_does_not_swallow_the_error(lost, monkeypatch):
    class Temporary:
        def __del__(self):
            finalized.append(True)

    def task():
        temporaries = [Temporary(), Temporary()]
        with lock:
            lost[:] = 1
            del temporaries

    if sys.gettrace():
        pytest.skip("this would end the tracing")
    finalized, lock = [], threading.Lock()
    monkeypatch.setattr(sys, "unraisablehook", id)  # pytest has its own
    with pytest.raises(dsm.PageLostError):
        task()
    assert finalized and not lock.locked() and sys.gettrace() is None


def test_a_profiler_stays_installed(lost):
    profiler = cProfile.Profile()
    with profiler:
        with pytest.raises(dsm.PageLostError):
            lost.fill(1)
        divmod(1, 1)
    assert any("divmod" in str(entry.code) for entry in profiler.getstats())


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs sys.monitoring")
def test_monitoring_ends_when_the_error_is_raised(lost):
    with pytest.raises(dsm.PageLostError):
        lost.fill(1)
    assert (sys.monitoring.get_tool(3), sys.monitoring.get_events(3)) == ("dsm", 0)
