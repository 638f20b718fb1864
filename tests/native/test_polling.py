"""When a waiting thread polls and when it sleeps, with a simulated clock and scheduler."""

from __future__ import annotations

import ctypes
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from helpers.c_source import NATIVE

US, MS, SECOND = 10**3, 10**6, 10**9
SPIN, SLICE = 100 * US, 4 * MS
SOURCE = """
#define clock_gettime fake_clock
#define sched_yield fake_yield
#include "common/signal_safe/os.c"
static uint64_t clock_ns, yield_ns;
int fake_clock(clockid_t id, struct timespec *time) {
  *time = (struct timespec){clock_ns / SECOND, clock_ns % SECOND};
  return 0;
}
int fake_yield(void) { return clock_ns += yield_ns, 0; }
void reset(void) { memset(&polling, 0, sizeof polling); }
int polls(int after_ns, int takes_ns, int waited_ns, int spin_ns) {
  clock_ns += after_ns;
  yield_ns = takes_ns;
  return dsm_poll_again(&(uint64_t){clock_ns}, clock_ns - waited_ns + spin_ns);
}
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    built = tmp_path_factory.mktemp("polling") / "polling.so"
    command = ["gcc", "-shared", "-fPIC", f"-I{NATIVE}", "-xc", "-", "-o", built]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    return ctypes.CDLL(str(built))


@pytest.fixture
def polls(library):
    """Let the time `after` pass, and return whether the thread polls.  If so, its yield lasts `takes`."""
    library.reset()
    return lambda after=0, takes=US, waited=0: library.polls(after, takes, waited, SPIN)


def test_a_thread_polls_until_its_time_is_up(polls):
    assert all(polls(waited=waited) for waited in range(0, SPIN, US))
    assert not polls(waited=SPIN)


def test_a_slow_yield_stops_only_this_thread_and_only_briefly(polls):
    polls(takes=SLICE)
    assert not polls()
    with ThreadPoolExecutor(1) as other:
        assert other.submit(polls).result()
    assert polls(after=20 * MS)


def test_constant_load_costs_about_one_slice_a_second(polls):
    assert 10 <= sum(polls(after=MS, takes=SLICE) for _ in range(10_000)) <= 12


def test_the_backoff_is_short_again_after_the_load_has_ended(polls):
    assert all(polls(after=SECOND, takes=SLICE) for _ in range(5))
    assert polls(after=SECOND)
    assert all(polls(takes=50 * US) for _ in range(200))
    assert polls(takes=SLICE)
    assert polls(takes=SLICE)
    assert not polls()
    assert polls(after=20 * MS)


def test_rare_slow_yields_do_not_stop_the_polling(polls):
    """A manager runs Python for about 1 ms after 128 write faults."""
    for _ in range(100):
        assert all(polls(takes=40 * US) for _ in range(128))
        assert polls(takes=MS)


def test_a_long_quiet_time_excuses_only_one_slice(polls):
    assert all(polls(takes=50 * US) for _ in range(10_000))
    assert sum(polls(takes=SLICE) for _ in range(10)) == 2
