"""Signal handlers that use dsm and interrupt other calls of dsm, at every step of each call.

No combination may deadlock.  The steps of a call are divided into `STRIDE` interleaved sets.  The suite runs
one set for each combination, and DSM_TEST_MATRIX=1 (`make matrix`) runs them all.
"""

from __future__ import annotations

import contextlib
import itertools

import pytest

from dsm.errors import UnknownNameError
from dsm.services.worker.leases import held as held_leases
from dsm.services.worker.leases import lease, servers
from dsm.system import callbacks
from dsm.system.network import control_socket
from dsm.testing import Cluster
from dsm.worker.arrays import paging, regions
from dsm.worker.runtime import session
from helpers.matrix import EVERYTHING
from helpers.threads import InterruptAtStep
from helpers.waiting import wait_until

#: Modules in which the handler interrupts every line, not only every call.
LINES = {
    module.__name__
    for module in (callbacks, lease, held_leases, paging, regions, servers, session, control_socket)
}
NBYTES = 5000
STRIDE = 9

pytestmark = pytest.mark.usefixtures("slow_managers")


class _Program:
    """The calls of the program or of its signal handler, which use different names."""

    def __init__(self, node, prefix):
        self.node = node
        self.names = (f"{prefix}{i}" for i in itertools.count())
        self.over = []

    def array(self):
        name = next(self.names)
        a = self.node.array(name, 1000)
        a[:] = 1.0
        self.node.destroy(a)
        assert name not in self.node.arrays()

    def named(self):
        name = next(self.names)
        self.node.region(name, NBYTES).buffer[0] = 1
        self.node.destroy(name)

    def refused(self):
        with contextlib.suppress(UnknownNameError):
            self.node.destroy(next(self.names))

    def lease(self):
        with self.node.lease(NBYTES, "1h") as lease:
            lease.on_expiry(self.over.append)
            lease.array()[:] = 7
            assert self.node.open_lease(lease.token).get(0, 3) == b"\7\7\7"
        lease.on_expiry(self.over.append)

    def unused(self):
        """Close the unused handle of a lease and open it again, as a lease server does."""
        with self.node.lease(NBYTES, "1h") as lease:
            lease.set(b"abc")
            for _ in range(2):
                self.node._services.leases.close_handle(lease._held)
                lease = self.node.open_lease(lease.token)
                assert lease.get(0, 3) == b"abc"

    def pin(self):
        a = self.node.array(next(self.names), 1000)
        with self.node.pin(a), self.node.pin(a[500:]):
            a[:] = 3.0
        self.node.destroy(a)

    def direct(self):
        heap = self.node.heap("direct", manager="direct")
        block = heap.alloc(NBYTES)
        block.array()[:] = 1
        heap.free(block)


def _step(node, call, action, first):
    """Interrupt a call at one set of its steps; return the last step tried, and the number of pins left."""
    program, handler = (
        _Program(node, f"{call} {action} {first} program "),
        _Program(node, f"{call} {action} {first} handler "),
    )
    for at in itertools.count(first, STRIDE):
        come = InterruptAtStep(at, getattr(handler, action), LINES)
        with come:
            getattr(program, call)()
        if come.left > 0:
            break
    interrupts = (at - first) // STRIDE
    times = 2 * ((interrupts + 1) * (call == "lease") + interrupts * (action == "lease"))
    wait_until(lambda: len(program.over) + len(handler.over) == times, 20)
    return at, len(node._pins._held)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=1) as cluster:
        yield cluster


CALLS = ["array", "named", "refused", "lease", "unused", "pin", "direct"]
#: Each action begins at another step, so together they interrupt every third step.
SAMPLE = {"array": 1, "lease": 4, "pin": 7}
SETS = list(itertools.product(SAMPLE, range(1, STRIDE + 1)) if EVERYTHING else SAMPLE.items())


@pytest.mark.parametrize("action, first", SETS)
@pytest.mark.parametrize("call", CALLS)
def test_a_handler_may_interrupt_every_step_of_a_call(cluster, call, action, first):
    steps, pinned = cluster.workers[0].call(_step, call, action, first)
    assert steps > 20 and pinned == 0
