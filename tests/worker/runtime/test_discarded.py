"""No program continues after a failed access unless it has seen the error."""

import random
import textwrap

import pytest

from helpers.matrix import repeats

pytestmark = pytest.mark.usefixtures("needs_fake")

START = """
import atexit, ctypes, gc, sys, threading, weakref
import dsm, numpy as np
node = dsm.attach()
lost, out = node.array("status-3-shapes-{size}", {size}), np.zeros({size})
def fail(*_):
    {access}
def save():
    print("saved", out.sum(), flush=True)
"""
#: The first has no safe point of its own.
ACCESSES = {"store": "out[:] = lost", "call": "np.copyto(out, lost)"}
#: numpy releases the interpreter's lock only for the larger size.
SIZES = (1, 5000)
#: A nested event loop or garbage collection would not run.
NOT_REENTRANT = ("asyncio", "gc.collect")
#: Ways to call `inner`.
SHAPES = {
    "function": "inner()",
    "generator": "list(inner() for _ in range(2))",
    "closed generator": """
def numbers():
    try:
        yield 1
    finally:
        inner()
for _ in numbers():
    break""",
    "finalizer": "type('Temporary', (), {'__del__': inner})()",
    "cycle": "it = type('Cyclic', (), {'__del__': inner})(); it.me = it; del it; gc.collect()",
    "weak reference": "weakref.finalize(set(), inner)",
    "ctypes callback": "ctypes.CFUNCTYPE(None)(inner)()",
    "cffi callback": "from dsm._native import ffi; ffi.callback('void(void)', inner)()",
    "own hook": "sys.unraisablehook = id; weakref.finalize(set(), inner)",
    "traced": "sys.settrace(lambda *_: None); weakref.finalize(set(), inner)",
    "profiled": "sys.setprofile(lambda *_: None); weakref.finalize(set(), inner)",
    "thread": "thread = threading.Thread(target=inner); thread.start(); thread.join()",
    "wrapped in a thread": """
def wrap():
    try:
        inner()
    except Exception as error:
        errors = [error]
    raise ExceptionGroup("failed", errors)
thread = threading.Thread(target=wrap); thread.start(); thread.join()""",
    "done callback": """
from concurrent.futures import Future
future = Future(); future.add_done_callback(inner); future.cancel()""",
    "pool": "import concurrent.futures as futures; futures.ThreadPoolExecutor().submit(inner).result()",
    "coroutine": """
import asyncio
async def main():
    inner()
asyncio.run(main())""",
    "forgotten task": """
import asyncio
async def task():
    inner()
async def main():
    asyncio.create_task(task())
    await asyncio.sleep(0)
asyncio.run(main())""",
    "loop callback": """
import asyncio, logging
logging.disable()
loop = asyncio.new_event_loop()
loop.call_soon(inner); loop.call_soon(loop.stop); loop.run_forever()""",
}
ENDINGS = {
    "atexit": "atexit.register(save); atexit.register(fail)",
    "last finalizer": "last = type('Last', (), {'__del__': fail})()",
    "last thread": """
atexit.register(save)
threading.Thread(target=lambda: fail(threading.main_thread().join())).start()""",
    "bare thread": "import _thread; _thread.start_new_thread(fail, ()); threading.Event().wait(30); save()",
    "left loop": "for _ in (i for i in range(3)):\n    out[:] = lost\n    break\nsave()",
    "same line": "weakref.finalize(set(), fail); save()",
}
#: Ways to leave the error in a future.
UNREAD = {
    "map": "from concurrent.futures import ThreadPoolExecutor as Pool; results = Pool().map(fail, range(3))",
    "multiprocessing": "from multiprocessing.pool import ThreadPool; ThreadPool(1).apply_async(fail).wait()",
    "after a handled one": """
from concurrent.futures import ThreadPoolExecutor as Pool
Pool().submit(fail).exception(); Pool().submit(fail)""",
    "cancelled": """
import asyncio
async def main():
    both = threading.Barrier(2)
    future = asyncio.get_running_loop().run_in_executor(None, lambda: fail(both.wait(), both.wait()))
    both.wait(); future.cancel(); both.wait()
asyncio.run(main())""",
}


def program(shapes, ending, access="store", size=1):
    """Return a program in which `run` calls `fail` through all the shapes, the innermost first."""
    parts = [START.format(access=ACCESSES[access], size=size), "run = fail"]
    parts += [f"def run(*_, inner=run):\n{textwrap.indent(SHAPES[each], '    ')}" for each in shapes]
    return "\n".join([*parts, ending])


def assert_fails_unsaved(result):
    assert (result.returncode, result.stdout) == (1, ""), result.stderr
    assert "PageLostError" in result.stderr or "a memory access failed" in result.stderr


@pytest.mark.parametrize("seed", range(repeats(10 * len(SHAPES))))
def test_a_generated_program_does_not_save_poison(run_worker, seed):
    rng, names = random.Random(seed), list(SHAPES)
    shapes = [names[seed % len(names)]]
    if seed >= len(names):
        for _ in range(2):
            used = [word for word in NOT_REENTRANT if any(word in SHAPES[each] for each in shapes)]
            shapes.append(rng.choice([it for it in names if not any(word in SHAPES[it] for word in used)]))
        rng.shuffle(shapes)
    text = program(shapes, "run()\nsave()", rng.choice(list(ACCESSES)), rng.choice(SIZES))
    print(text)
    assert_fails_unsaved(run_worker(text))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_end_of_a_program_does_not_hide_the_error(run_worker, ending, size):
    assert_fails_unsaved(run_worker(program([], ENDINGS[ending], size=size)))


@pytest.mark.parametrize("module", ["compat.safepoints", "runtime.discarded_errors", "runtime.region_labels"])
def test_the_order_in_which_python_clears_modules_does_not_hide_the_error(run_worker, module):
    ending = f"""
import dsm.worker.{module} as cleared
class Last:
    def __del__(self, names=vars(cleared)):
        names.update(dict.fromkeys(names))
        fail()
        (lambda: None)()
last = Last()"""
    assert_fails_unsaved(run_worker(program([], ending)))


@pytest.mark.parametrize("shape", ["closed generator", "ctypes callback", "thread"])
def test_a_program_can_catch_the_repeated_error_and_continue(run_worker, shape):
    ending = """
for _ in range(3):
    try:
        run()
    except dsm.PageLostError as error:
        print(error.page, "raised again" in error.__notes__[0], sys.gettrace())
"""
    result = run_worker(program([shape], ending))
    assert (result.returncode, result.stdout) == (0, "0 True None\n" * 3), result.stderr


@pytest.mark.parametrize("install", ["settrace", "setprofile"])
def test_traced_threads_run_while_the_main_thread_has_yet_to_raise_an_error(run_worker, install):
    ending = f"""
threading.{install}(lambda *_: None)
waiting = threading.Timer(0.1, run)
waiting.start(); waiting.join(); save()
"""
    assert_fails_unsaved(run_worker(program(["thread"], ending, "call")))


@pytest.mark.parametrize("access", ACCESSES)
def test_an_error_that_c_code_clears_fails_the_program(run_worker, access):
    ending = (
        "import sqlite3; db = sqlite3.connect(':memory:'); db.set_trace_callback(fail); db.execute('vacuum')"
    )
    assert_fails_unsaved(run_worker(program([], ending, access)))


@pytest.mark.parametrize("way", UNREAD)
def test_an_error_that_stays_in_a_future_fails_the_program(run_worker, way):
    assert_fails_unsaved(run_worker(program([], "atexit.register(save)\n" + UNREAD[way])))


def test_a_program_may_recover_from_the_first_error_of_a_map(run_worker):
    ending = "\ntry:\n    list(results)\nexcept dsm.PageLostError:\n    print('recovered')"
    result = run_worker(program([], UNREAD["map"] + ending))
    assert (result.returncode, result.stdout) == (0, "recovered\n"), result.stderr


@pytest.mark.parametrize(
    ("clause", "seconds", "status"), [("finally", 0.3, 1), ("finally", 100, 1), ("except Exception", 0.3, 0)]
)
def test_the_end_of_a_program_waits_for_a_daemon_thread_with_an_error(run_worker, clause, seconds, status):
    ending = f"""
dsm.worker.runtime.discarded_errors._HANDLING_S = {10 if seconds < 1 else 0.1}
def work():
    try:
        fail()
    {clause}:
        done.set()
        threading.Event().wait({seconds})
done = threading.Event(); threading.Thread(target=work, daemon=True).start(); done.wait()
"""
    result = run_worker(program([], ending))
    assert (result.returncode, "PageLostError" in result.stderr) == (status, bool(status)), result.stderr


def test_a_daemon_thread_may_end_because_the_node_has_closed(run_worker):
    ending = (
        "node.close(); thread = threading.Thread(target=fail, daemon=True); thread.start(); thread.join()"
    )
    result = run_worker(program([], ending))
    assert result.returncode == 0 and "ClosedError" in result.stderr


def test_an_unknown_interpreter_still_raises_the_error(run_worker):
    unknown = "from dsm.worker.compat import safepoints; safepoints._METH_FASTCALL = 0"
    ending = "assert not safepoints.can_watch_returns(); run(); save()"
    assert_fails_unsaved(run_worker(unknown + program(["pool"], ending)))
