"""Represents rank 0 when that process has started the launcher with `dsm.start`.

They share a socket.  Once the first node is ready, the launcher sends one line of JSON with its address.  The
starter sends a byte when it has ended the job in order.  If the socket closes without one, it has died.
"""

import contextlib
import json
import os
import signal
from collections.abc import Callable, Sequence

from dsm.base.settings import CHECKPOINT_VARIABLES, LAUNCHER_PRINTS_PROFILE
from dsm.system.loop import Loop
from dsm.system.processes.children import ExitRecord

#: The variables that `dsm run` derives from its options, and that every rank needs.
_DERIVED = ("DSM_PROFILE", LAUNCHER_PRINTS_PROFILE, "DSM_CHECK_RACES", *CHECKPOINT_VARIABLES)


class Starter(ExitRecord):
    """Rank 0.  When it has left, `left` is called with True if the other ranks have been told to exit."""

    rank = node = 0

    def __init__(self, loop: Loop, fd: int, left: Callable[[bool], None]) -> None:
        self._fd = fd
        os.set_inheritable(fd, False)

        def read(_: int) -> None:
            loop.unwatch(fd)
            self.status, data = 0, b""
            with contextlib.suppress(ConnectionError):
                data = os.read(fd, 1)
            left(bool(data))

        loop.watch(fd, read)

    def admit(self, address: str, size: int, processors: Sequence[int]) -> None:
        """Let it attach to the node with this socket.  `processors` are that node's, if it is bound."""
        variables = {name: os.environ[name] for name in _DERIVED if name in os.environ}
        with contextlib.suppress(ConnectionError):
            os.write(self._fd, json.dumps([address, size, variables, processors]).encode() + b"\n")

    def signal_group(self, number: int) -> None:
        """Leave the process alone, because it belongs to the user.  A job that is stopping does not wait."""
        if number in (signal.SIGTERM, signal.SIGKILL):
            self.status = 0
