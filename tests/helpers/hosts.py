"""Simulated hosts for tests, and the mark for tests that only `make engines` runs."""

import contextlib
import os
import signal

import pytest

from dsm.testing.hosts import Hosts
from dsm.testing.network import why_not
from helpers.matrix import ALL_ENGINES
from helpers.processes import describe
from helpers.waiting import wait_until

engines_only = pytest.mark.skipif(not ALL_ENGINES, reason="runs with `make engines`")


@contextlib.contextmanager
def private_hosts(count=2, **faults):
    """Yield `Hosts`, or skip the test.  Fail if a process remains on one of them."""
    if why_not():
        pytest.skip(why_not())
    if faults and not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        pytest.skip("latency and loss need /dev/net/tun")
    with Hosts(count, **faults) as hosts:
        try:
            yield hosts
            assert_idle(hosts)
            assert not list(hosts.home.parent.glob("shm-*/*dsm*"))
        finally:
            for pid in hosts.processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def assert_idle(hosts, daemons=frozenset()):
    """Wait until the hosts run no processes except `daemons`."""
    with contextlib.suppress(AssertionError):
        wait_until(lambda: hosts.processes() <= daemons, 20)
    left = [describe(pid) for pid in hosts.processes() - daemons]
    assert not left, f"processes remain: {left}"
