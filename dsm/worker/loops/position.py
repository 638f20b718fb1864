"""Tells rank 0's manager which line of a serial script is running, for the dashboard and the profile.

The other ranks only know that they are idle.  These samples give the lines that they wait for.
"""

import contextlib
import linecache
import random
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable

from dsm.errors import DSMError
from dsm.profiling.frames import program_place
from dsm.protocol.wire.monitoring.profile import Position, SerialLine
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.threads import Watcher

#: The pause is a tenth of the time for which the line has not changed, so an idle notebook hardly wakes.  The
#: shortest one is that of the profile's other samples.
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.05, 1.0
#: Several messages arrive between two updates of the dashboard.
_SEND_S = 0.5
#: These keep a message within a datagram.
_MAX_ARRAYS, _MAX_TEXT = 64, 200


def _main_place() -> tuple[str, int]:
    """Return only the place.  A frame that outlived its function would keep that function's objects."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    return program_place(frame) if frame else ("", 0)


def _text(file: str, line: int) -> str:
    """Only this process has the text of a notebook's cells."""
    return linecache.getline(file, line).strip()[:_MAX_TEXT].encode(errors="replace").decode()


class PositionSampler:
    """Samples the main thread until `stop`."""

    def __init__(self, attachment: Attachment, regions: RegionTable, is_serial: Callable[[], bool]) -> None:
        self._attachment, self._regions, self._is_serial = attachment, regions, is_serial
        self._random, self._lock = random.Random(), threading.RLock()
        self._place = "", 0
        self._serial_s: dict[tuple[str, int], float] = defaultdict(float)
        #: The lines that the manager knows for reused regions.
        self._sent: dict[int, str] = {}
        self._sampled_at = self._changed_at = self._sent_at = time.monotonic()
        self._watcher: Watcher | None = Watcher({}, self._sample)

    def stop(self) -> None:
        """Send the last samples."""
        if watcher := self._watcher:
            watcher.stop()
            self.flush()
            self._watcher = None

    def forget(self) -> None:
        """Drop the parent's thread in a forked child."""
        watcher, self._watcher = self._watcher, None
        if watcher:
            watcher.forget()

    def flush(self) -> None:
        """Send all serial time so far.  The time since the last sample counts for that sample's line."""
        if self._watcher:
            with self._lock:
                self._charge()
                self._send()

    def _charge(self) -> None:
        before, self._sampled_at = self._sampled_at, time.monotonic()
        if self._is_serial():
            self._serial_s[self._place] += self._sampled_at - before

    def _sample(self) -> float:
        place = _main_place()
        with self._lock:
            if place != self._place:
                self._place, self._changed_at = place, time.monotonic()
            self._charge()
            if self._sampled_at >= self._sent_at + _SEND_S:
                self._send()
        pause_s = min(_MAX_PAUSE_S, max(_MIN_PAUSE_S, (self._sampled_at - self._changed_at) / 10))
        # The pauses vary, so that the samples do not follow the program's steps.
        return pause_s * self._random.uniform(0.5, 1.5)

    def _send(self) -> None:
        lines = self._regions.reused()
        changed = [it for it in lines.items() if self._sent.get(it[0]) != it[1]][:_MAX_ARRAYS]
        self._sent = {number: it for number, it in self._sent.items() if number in lines} | dict(changed)
        serial = [SerialLine(*place, _text(*place), seconds) for place, seconds in self._serial_s.items()]
        self._serial_s.clear()
        self._sent_at = time.monotonic()
        with contextlib.suppress(DSMError, OSError):  # the program's next call reports a lost node
            self._attachment.session.post(Position(*self._place, self._is_serial(), serial, changed))
