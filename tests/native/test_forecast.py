"""Forecasts of revocations, without the timing of a real cluster."""

import errno
import subprocess

import pytest
from cffi import FFI

from helpers.c_source import NATIVE

NONE, READ, WRITE, UNKNOWN = 0, 1, 3, -errno.ENOENT
PAGE = 5
SOURCE = """
#include "common/signal_safe/forecast.c"
static struct dsm_forecasts all;
void reset(void) { memset(&all, 0, sizeof all); }
void arrive(void) { all.arrivals++; }
void lose(int page, int level) { dsm_record_loss(&all, 1, page, 1, level); }
int forecast(int page, bool is_next) { return dsm_forecast(&all, 1, page, is_next); }
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    library = tmp_path_factory.mktemp("forecast") / "forecast.so"
    command = ["gcc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-I", NATIVE, "-xc", "-", "-o", library]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    ffi = FFI()
    ffi.cdef("void reset(void); void arrive(void); void lose(int, int); int forecast(int, bool);")
    return ffi.dlopen(str(library))


def forecasts(node, levels):
    """Let the page keep one level in each interval, and return the forecast before each."""
    node.reset()
    found = []
    for level in levels:
        found.append(node.forecast(PAGE, True))
        node.arrive()
        if level != WRITE:
            node.lose(PAGE, level)
    return found


@pytest.mark.parametrize("period", range(1, 9))
@pytest.mark.parametrize("kept", [NONE, READ])
def test_a_page_keeps_its_access_until_the_last_barrier_before_it_leaves(node, period, kept):
    levels = ([WRITE] * (period - 1) + [kept]) * 40
    assert forecasts(node, levels)[24:] == levels[24:]


def test_a_page_that_has_left_in_this_interval_may_be_mapped_again(node):
    forecasts(node, [NONE] * 20)
    node.arrive()
    assert node.forecast(PAGE, False) == NONE
    node.lose(PAGE, NONE)
    assert node.forecast(PAGE, False) == WRITE


def test_a_page_that_has_stopped_moving_has_no_forecast(node):
    assert set(forecasts(node, [NONE] * 20 + [WRITE] * 100)[21:]) == {UNKNOWN}


def test_a_forecast_applies_to_no_other_page(node):
    forecasts(node, [NONE] * 20)
    assert [page for page in range(5000) if node.forecast(page, True) != UNKNOWN] == [PAGE]
