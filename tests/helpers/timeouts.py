"""Shorter timeouts for tests that wait until one expires.  `make matrix` keeps the real values."""

import contextlib
import os
import sys

import pytest

from dsm.base import limits
from dsm.testing.starting import ForkServer
from helpers.matrix import EVERYTHING

#: The kernel's keepalive settings allow no less.
PEER_SILENCE_S = limits.PEER_SILENCE_S if EVERYTHING else 5
JOIN_TIMEOUT_S = limits.JOIN_TIMEOUT_S if EVERYTHING else 4
_SETTINGS = f"""
from dsm.base import limits
limits.PEER_SILENCE_S = {PEER_SILENCE_S}
limits.JOIN_TIMEOUT_S = {JOIN_TIMEOUT_S}
limits.LEASE_SERVER_WAIT_S = 2
from dsm.system import log
log.GATHER_S = 1
"""


@contextlib.contextmanager
def shortened(directory):
    """Shorten the timeouts of all managers that start inside the ``with`` block."""
    (directory / "sitecustomize.py").write_text("" if EVERYTHING else _SETTINGS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [str(directory), *sys.path])
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        with ForkServer(["pytest"]):
            yield
