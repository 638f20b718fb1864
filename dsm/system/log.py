"""The log that managers and launchers write, as configured by `DSM_LOG`.

All messages go to the logger ``dsm`` of Python's `logging`.  Importing this module does not configure the
logger, because programs that use dsm have their own logging configuration.

``DSM_LOG`` is ``level`` or ``level:/path/file``; ``{pid}`` in the path stands for the process id.  Without a
path, the log goes to standard error.  If the variable is not set, only warnings and errors are logged.  Each
line is appended with one system call, so several managers can share a file.
"""

import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable, Mapping

from dsm.base.settings import Settings
from dsm.errors import UsageError

logger = logging.getLogger("dsm")

#: The name of this process in the log, such as ``node 0``.
_identity = ""


class _Formatter(logging.Formatter):
    """Formats lines as ``dsm: node 0: text``, preceded by the time, level and process id unless `brief`."""

    def __init__(self, brief: bool) -> None:
        super().__init__()
        self._brief = brief

    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage()
        if record.exc_info:
            text += "\n" + self.formatException(record.exc_info)
        who = f"{_identity}: " if _identity else ""
        if self._brief:
            return f"dsm: {who}{text}"
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(record.created))
        head = f"{stamp}.{int(record.msecs):03d} {record.levelname.lower():<8} {record.process}"
        return f"{head} dsm: {who}{text}"


class _File(logging.Handler):
    """Appends each line to a file with one system call."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            os.write(self._fd, (self.format(record) + "\n").encode("utf-8", "backslashreplace"))
        except OSError:  # a full disk, for example, must not stop the process
            return

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        super().close()


class _Writer(logging.Handler):
    """Passes each line to a function."""

    def __init__(self, write: Callable[[str], None]) -> None:
        super().__init__()
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        self._write(self.format(record) + "\n")


def _to_stderr(line: str) -> None:
    with contextlib.suppress(OSError, ValueError):  # stderr is closed, or the program reading it has exited
        sys.stderr.write(line)
        sys.stderr.flush()


def configure(environ: Mapping[str, str]) -> None:
    """Start logging as ``DSM_LOG`` specifies.

    Raises
    ------
    UsageError
        The variable is malformed, or the log file cannot be opened for writing.
    """
    level, path = Settings(environ).log_options
    handler: logging.Handler
    if path:
        path = path.replace("{pid}", str(os.getpid()))
        try:
            handler = _File(path)
        except OSError as error:
            raise UsageError(
                f"cannot write the log {path}: {error.strerror}. Change the path in DSM_LOG"
            ) from None
    else:
        handler = _Writer(_to_stderr)
    handler.setFormatter(_Formatter(brief=not environ.get("DSM_LOG")))
    _install(handler)
    logger.setLevel(level)
    logger.propagate = False


def _install(handler: logging.Handler) -> None:
    for old in logger.handlers[:]:
        logger.removeHandler(old)
        old.close()
    logger.addHandler(handler)


def to_file() -> bool:
    """Return whether the log goes to a file instead of standard error."""
    return any(isinstance(handler, _File) for handler in logger.handlers)


def redirect(write: Callable[[str], None]) -> None:
    """Send log lines to `write` instead of standard error, so that they do not interrupt other output."""
    if not to_file() and logger.handlers:
        handler = _Writer(write)
        handler.setFormatter(logger.handlers[0].formatter)
        _install(handler)


def identify(name: str) -> None:
    """Add a name for this process, such as ``node 0``, to every line that it logs."""
    global _identity
    _identity = name


#: `LimitedLog` writes this many lines of each kind.  It suppresses further lines and reports how many there
#: were every `GATHER_S` seconds.
FIRST_LINES = 5
GATHER_S = 5.0


class _Kind:
    """Counts the recent log lines of one kind, and keeps the last one that was suppressed."""

    __slots__ = ("counted", "latest", "written")

    def __init__(self) -> None:
        self.written = self.counted = 0
        self.latest = ""


class LimitedLog:
    """Rate-limits warnings that any process or host can trigger, so that they cannot fill the log.

    Each kind of warning has its own limit, so that a flood of one kind does not hide the others.

    Parameters
    ----------
    log
        Writes one line.
    call_later
        ``call_later(seconds, callback)`` schedules one call of `callback`.
    """

    def __init__(
        self, log: Callable[[str], None], call_later: Callable[[float, Callable[[], None]], None]
    ) -> None:
        self._log = log
        self._call_later = call_later
        self._kinds: dict[str, _Kind] = {}

    def warn(self, kind: str, line: str) -> None:
        """Log `line`, or only count it if several lines of the same kind were logged recently."""
        state = self._kinds.get(kind)
        if state is None:
            state = self._kinds[kind] = _Kind()
            self._call_later(GATHER_S, lambda: self._summarize(kind))
        if state.written < FIRST_LINES:
            state.written += 1
            self._log(line)
        else:
            state.counted += 1
            state.latest = line

    def _summarize(self, kind: str) -> None:
        state = self._kinds[kind]
        if not state.counted:
            del self._kinds[kind]
            return
        self._log(f"{kind}: {state.counted} more in {GATHER_S:g} s; the latest: {state.latest}")
        state.counted = 0
        self._call_later(GATHER_S, lambda: self._summarize(kind))
