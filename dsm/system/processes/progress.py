"""Waiting for a process that is starting, for as long as it makes progress."""

import contextlib
import os
import time
from collections.abc import Callable

from dsm.system.processes import proc

#: Seconds between two checks of a process.
CHECK_S = 1.0
#: A start fails after this many seconds without progress.
STALL_S = 30.0
#: An endless loop looks like progress, so a start also fails after this many seconds in total.
LONGEST_START_S = 900.0


class StartProgress:
    """Follows the start of a local process.

    Time is counted in checks, so a pause of the whole job, as after Ctrl-Z, does not count.

    Parameters
    ----------
    pid
        The process.
    deadline
        Receives reports of the progress.  Its timeout replaces `STALL_S`.
    """

    def __init__(self, pid: int, deadline: SharedDeadline | None = None) -> None:
        self._pid = pid
        self._deadline = deadline
        self._stall_s = deadline.timeout_s if deadline else STALL_S
        self._work = 0
        self._waited_s = self._stalled_s = 0.0

    def check(self) -> str:
        """Return the reason to stop waiting, or "".  Call this every `CHECK_S` seconds."""
        self._waited_s += CHECK_S
        self._stalled_s += CHECK_S
        before, self._work = self._work, proc.work_done(self._pid)
        if self._work > before or proc.process_state(self._pid).letter == "R":  # R includes a wait for a core
            self._stalled_s = 0
            if self._deadline:
                self._deadline.report_progress()
        if self._stalled_s >= self._stall_s:
            return (
                f"it made no progress for {self._stall_s:g} s. Check whether it is stopped or a file system "
                "hangs, or set DSM_LOG=debug for details"
            )
        if self._waited_s >= max(LONGEST_START_S, self._stall_s):
            return f"it was still starting after {self._waited_s:g} s. Check whether its host is overloaded"
        return ""


class SharedDeadline:
    """A timeout of several processes, which starts again whenever one of them reports progress.

    The time of the last report is the modification time of an empty file.  A quick start never creates or
    reads the file.  Where it is inaccessible, the original deadline applies.

    Parameters
    ----------
    deadline
        The `time.monotonic` at which the timeout expires without reports.
    timeout_s
        Its length.
    path
        Returns the path of the file.
    """

    def __init__(self, deadline: float, timeout_s: float, path: Callable[[], str]) -> None:
        self.deadline = deadline
        self.timeout_s = timeout_s
        self._path = path
        self._has_reported = False

    def report_progress(self) -> None:
        """Restart the timeout."""
        self._has_reported = True
        self.deadline = time.monotonic() + self.timeout_s
        with contextlib.suppress(OSError), open(self._open(os.O_CREAT), "rb") as file:
            os.utime(file.fileno(), (time.time(),) * 2)  # not the clock of the file server

    def left_s(self, extra_s: float = 0) -> float:
        """Return the seconds until `extra_s` after the deadline, or 0.  Ask again when they have passed."""
        if time.monotonic() >= self.deadline + extra_s:
            with contextlib.suppress(OSError), open(self._open(), "rb") as file:  # NFS then revalidates it
                status = os.fstat(file.fileno())
                age_s = time.time() - status.st_mtime
                if status.st_uid == os.geteuid():
                    self.deadline = max(self.deadline, time.monotonic() - age_s + self.timeout_s)
        return max(self.deadline + extra_s - time.monotonic(), 0)

    def close(self) -> None:
        """Delete the file if this process has reported progress."""
        if self._has_reported:
            with contextlib.suppress(OSError):
                os.unlink(self._path())

    def _open(self, flags: int = 0) -> int:
        return os.open(self._path(), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | flags, 0o600)
