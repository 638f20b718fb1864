"""Tells rank 0's manager which line of a serial script is running, for the dashboard and the profile.

The other ranks only know that they are idle.  These samples say which lines they wait for.
"""

from __future__ import annotations

import contextlib
import random
import sys
import threading
import time
from collections import defaultdict
from typing import Any

from dsm.errors import DSMError
from dsm.profiling.frames import program_place
from dsm.protocol.wire.monitoring.profile import Position
from dsm.worker.runtime.threads import Watcher

#: The pause between samples is a tenth of the time for which the line has not changed, within these limits.
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.05, 1.0
_SEND_S = 0.5
#: These keep a message within a datagram.
_MAX_ARRAYS, _MAX_PATH = 64, 300


class PositionSampler:
    """Samples the main thread until `stop`."""

    def __init__(self, node: Any) -> None:
        self._node, self._random = node, random.Random()
        self._place = "", 0
        self._serial_s: dict[tuple[str, int], float] = defaultdict(float)
        #: The lines that the manager knows for reused regions.
        self._sent: dict[int, str] = {}
        self._sampled_at = self._changed_at = self._sent_at = time.monotonic()
        self._watcher = Watcher({}, self._sample)

    def stop(self) -> None:
        """Send the last samples."""
        self._watcher.stop()
        self._send()

    def _sample(self) -> float:
        now, frame = time.monotonic(), sys._current_frames().get(threading.main_thread().ident or 0)
        place = program_place(frame) if frame else self._place
        if self._node._is_serial:
            self._serial_s[place[0][-_MAX_PATH:], place[1]] += now - self._sampled_at
        if place != self._place:
            self._place, self._changed_at = place, now
        self._sampled_at = now
        if now >= self._sent_at + _SEND_S:
            self._send()
        pause_s = min(_MAX_PAUSE_S, max(_MIN_PAUSE_S, (now - self._changed_at) / 10))
        return pause_s * self._random.uniform(
            0.5, 1.5
        )  # so that the samples do not follow the program's steps

    def _send(self) -> None:
        lines = {it.number: it._reused_at for it in self._node._regions.all() if it._reused_at}
        changed = [it for it in lines.items() if self._sent.get(it[0]) != it[1]][:_MAX_ARRAYS]
        self._sent = {number: it for number, it in self._sent.items() if number in lines} | dict(changed)
        serial = [(*place, seconds) for place, seconds in self._serial_s.items()]
        file, line = self._place
        self._serial_s.clear()
        self._sent_at = time.monotonic()
        with contextlib.suppress(DSMError, OSError):  # the program's next call reports a lost node
            self._node._attachment.session.post(
                Position(file[-_MAX_PATH:], line, self._node._is_serial, serial, changed)
            )
