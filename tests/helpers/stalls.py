"""Lets a test stall its managers with signals.  This takes effect when a fork server imports the module."""

import math
import signal
import sys
import time

from dsm.manager.peers import heartbeats
from dsm.system.tls.native import NodeSocket

TIMEOUT_S = 1.0
WORK, BLOCK, LOOP = range(signal.SIGRTMIN + 4, signal.SIGRTMIN + 7)


def hold_the_gil(seconds):
    """Compute in a single call of C."""
    any(map((time.monotonic() + seconds).__lt__, iter(time.monotonic, None)))


if sys.argv[0].endswith("forkserver.py"):
    signal.signal(WORK, lambda *_: hold_the_gil(1.8 * TIMEOUT_S))
    signal.signal(BLOCK, lambda *_: signal.pause())
    signal.signal(LOOP, lambda *_: hold_the_gil(math.inf))
    heartbeats.BUSY_TIMEOUTS = 4
    NodeSocket.open_native = lambda _: None  # links with TLS use bridges, which need the GIL
