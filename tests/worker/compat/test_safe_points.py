"""The error of a failed access is raised before the function that made the access returns."""

import asyncio
import contextlib
import cProfile
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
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


def test_monitoring_ends_when_the_error_is_raised(lost):
    with pytest.raises(dsm.PageLostError):
        lost.fill(1)
    assert (sys.monitoring.get_tool(3), sys.monitoring.get_events(3)) == ("dsm", 0)


#: Together, these become every kind of call instruction that can read an array, before and after Python
#: specializes them.
CALLS = [
    "a.copy()",
    "a.copy('C')",
    "a.copy(order='C')",
    "a.copy(*['C'])",
    "a.copy(**{'order': 'C'})",
    "a.tolist()",
    "a.tobytes(order='C')",
    "a.sum(axis=0)",
    "a.__getitem__(0)",
    "copy()",
    "copy(order='C')",
    "np.array(a)",
    "np.array(a, dtype='f8')",
    "np.add(a, 1)",
    "np.add(a, 1, dtype='f8')",
    "np.concatenate([a], axis=0)",
    "abs(a)",
    "float(a[0])",
    "complex(real=a[0])",
    "sum(a)",
    "sum(a, start=0)",
    "sorted(a, reverse=True)",
    "str(a[0])",
    "list(a)",
    "tuple(a)",
    "tuple(a[i] for i in [0])",
    "plus(a, 1)",
    "plus(a, n=1)",
    "plus(*[a, 1])",
    "Holder(a)",
    "Holder(a=a)",
]
STEP = """
def plus(a, n):
    return a + n
class Holder:
    def __init__(self, a):
        self.first = a[0]
def step(a, copy, seen):
    try:
        result = {}
    except dsm.PageLostError:
        return
    seen[0] = result
"""


def compiled(source):
    """Return a new function `step`, because Python treats a line differently once it has run."""
    scope = {"np": np, "dsm": dsm}
    exec(source, scope)
    return scope["step"]


@pytest.mark.parametrize("state", ["first run", "specialized", "profiled"])
def test_no_call_returns_poison(lost, state):
    private, escaped = np.ones(2), []
    for call in CALLS:
        step = compiled(STEP.format(call))
        for _ in range(100 * (state == "specialized")):
            step(private, private.copy, {})
        seen = {}
        with cProfile.Profile() if state == "profiled" else contextlib.nullcontext():
            try:
                step(lost, lost.copy, seen)
            except dsm.PageLostError:
                escaped.append(call)
        assert not seen, call
    assert escaped == []


@pytest.mark.parametrize(
    "loop", ["for _ in turns:", "while a is not None:", "while True:", "while seen:", "while not not seen:"]
)
def test_a_loop_ends_with_the_iteration_that_failed(lost, loop):
    seen = [0]
    step = compiled(f"def step(a, seen, turns):\n {loop}\n  a + 1\n  seen[0] += 1\n  1 / (3 - seen[0])")
    with pytest.raises(dsm.PageLostError):
        step(lost, seen, range(5))
    assert seen == [1]


def test_a_failed_call_in_a_return_statement_still_leaves_its_blocks(lost):
    lock, seen = threading.Lock(), {}
    padding = " seen['padding'] = 1\n" * 50  # numbers in the exception table then need several bytes
    step = compiled(
        f"def step(a, lock, seen):\n{padding}"
        " with lock:\n  try:\n   return a.copy(order='C')\n  finally:\n   seen['finally'] = 1"
    )
    with pytest.raises(dsm.PageLostError):
        step(lost, lock, seen)
    assert "finally" in seen and not lock.locked()
