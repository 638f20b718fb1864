"""A pseudo-terminal for commands under test."""

import fcntl
import os
import pty
import termios

from helpers.waiting import wait_until


class Terminal:
    """A pseudo-terminal whose controlling session is that of the launcher."""

    def __init__(self):
        self.ours, self.theirs = pty.openpty()
        os.set_blocking(self.ours, False)
        self._shown = b""

    @property
    def shown(self):
        try:
            while piece := os.read(self.ours, 65536):
                self._shown += piece
        except OSError:  # nothing there, or the other side is closed
            pass
        return self._shown.decode().replace("\r\n", "\n")

    @property
    def lines(self):
        """The lines that remain on the screen after progress bars have been erased."""
        return [line.rpartition("\r\x1b[K")[2].strip("\r") for line in self.shown.split("\n")]

    def wait_shown(self, text, count=1):
        wait_until(lambda: self.shown.count(text) >= count, what=f"{text!r} in {self._shown!r}")

    def type(self, keys):
        os.write(self.ours, keys)

    def become_controlling(self):
        """Start a session with this terminal, between fork and exec."""
        os.setsid()
        fcntl.ioctl(self.theirs, termios.TIOCSCTTY, 0)

    def close(self):
        os.close(self.ours)
        os.close(self.theirs)
