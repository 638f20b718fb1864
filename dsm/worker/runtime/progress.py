"""A progress bar for long work, shown only on a terminal or in a notebook."""

import contextlib
import os
import sys
import time
from collections.abc import Callable

from dsm.base.settings import is_notebook, settings
from dsm.base.units import show_bytes

_DELAY_S = 1.0
_INTERVAL_S = 0.1
_WIDTH = 20


class ProgressBar:
    """Shows how many of `total` units are done.  `show` formats a number of units; by default, bytes."""

    def __init__(self, verb: str, path: str, total: int, show: Callable[[int], str] = show_bytes) -> None:
        self._title = f"{verb} {os.path.basename(path)[-24:]}"
        self._total = total
        self._show = show
        self._done = 0
        self._due = time.monotonic() + _DELAY_S
        self._is_visible = False
        self._is_enabled = settings.shows_progress

    def show_now(self) -> None:
        """Skip the initial delay, for work that may block before it advances."""
        self._due = 0.0
        self.advance(0)

    def advance(self, units: int) -> None:
        """Count more units as done."""
        self._done += units
        if self._is_enabled and self._total and time.monotonic() >= self._due:
            self._due, self._is_visible = time.monotonic() + _INTERVAL_S, True
            bar = "#" * (_WIDTH * self._done // self._total)
            _draw(f"{self._title} [{bar:{_WIDTH}}] {self._show(self._done)} of {self._show(self._total)}")

    def close(self) -> None:
        """Erase the bar."""
        if self._is_visible:
            _draw("")


def _draw(line: str) -> None:
    with contextlib.suppress(OSError):
        if is_notebook():  # it cannot erase a line
            print(f"\r{line:80}", end="\r", file=sys.stderr, flush=True)
        else:
            os.write(2, os.fsencode(f"\x1b[K{line}\r"))
