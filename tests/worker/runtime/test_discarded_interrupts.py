"""Ctrl-C reaches the program even if its handler runs inside a finalizer."""

import os
import textwrap

import pytest

from dsm.worker.runtime.session import Descriptors
from helpers.threads import InterruptAtStep

START = """
import atexit, ctypes, gc, multiprocessing, signal, sys, threading, weakref
import dsm
node = dsm.attach()
signal.signal(signal.SIGINT, signal.default_int_handler)
def interrupt(*_):
    signal.raise_signal(signal.SIGINT)
"""
#: Ways to call `interrupt` where Python discards exceptions.
PLACES = {
    "finalizer": "type('Temporary', (), {'__del__': interrupt})()",
    "cycle": "it = type('Cyclic', (), {'__del__': interrupt})(); it.me = it; del it; gc.collect()",
    "weak reference": "weakref.finalize(set(), interrupt)",
    "nested": "weakref.finalize(set(), lambda: weakref.finalize(set(), interrupt))",
    "ctypes callback": "ctypes.CFUNCTYPE(None)(interrupt)()",
    "closed generator": """
def numbers():
    try:
        yield
    finally:
        interrupt()
next(numbers())""",
}


def outcome(run_worker, source):
    result = run_worker(START + textwrap.dedent(source))
    return result.returncode, result.stdout, result.stderr


@pytest.mark.parametrize("place", PLACES)
def test_ctrl_c_in_a_finalizer_is_raised_once_in_its_caller(run_worker, place):
    source = f"""
for _ in range(2):
    try:
{textwrap.indent(PLACES[place], " " * 8)}
        print("continued")
    except KeyboardInterrupt:
        print("interrupted", sys.gettrace())
"""
    assert outcome(run_worker, source) == (0, "interrupted None\n" * 2, "")


def test_a_handler_may_exit_in_a_finalizer(run_worker):
    source = """
        signal.signal(signal.SIGINT, lambda *_: sys.exit(7))
        weakref.finalize(set(), interrupt)
        print("continued")
    """
    assert outcome(run_worker, source) == (7, "", "")


def test_further_finalizers_and_the_end_of_a_block_still_run(run_worker):
    source = """
        lock, items = threading.Lock(), [set(), set(), set()]
        for item, action in zip(items, (print, interrupt, print)):
            weakref.finalize(item, action, "finalized")
        del item
        try:
            with lock:
                del items
            print("continued")
        except KeyboardInterrupt:
            print(lock.locked())
    """
    assert outcome(run_worker, source) == (0, "finalized\nfinalized\nFalse\n", "")


@pytest.mark.parametrize(
    "rest", ["", "try:\n    len('')\nexcept OSError:\n    pass", "return", "while True: pass"]
)
def test_a_finally_clause_still_runs(run_worker, rest):
    source = f"""
def work(item):
    weakref.finalize(item, interrupt)
    try:
        del item
{textwrap.indent(rest, " " * 8)}
    finally:
        print("cleaned up")
try:
    work(set())
except KeyboardInterrupt:
    print("interrupted")
"""
    assert outcome(run_worker, source) == (0, "cleaned up\ninterrupted\n", "")


def test_ctrl_c_in_an_exit_function_does_not_let_a_child_return(run_worker):
    source = """
        child = multiprocessing.get_context("fork").Process(target=atexit.register, args=(interrupt,))
        try:
            child.start()
        finally:
            print("started", flush=True)
        child.join()
    """
    assert outcome(run_worker, source)[:2] == (0, "started\n")


def test_freeing_descriptors_has_no_step_that_ctrl_c_could_interrupt():
    reading, writing = os.pipe2(os.O_NONBLOCK)
    received, interrupt = Descriptors([writing]), InterruptAtStep(1, lambda: None, ())
    with open(reading, "rb", buffering=0) as pipe:
        with interrupt:
            del received
        assert interrupt.left == 1 and pipe.read() == b""
