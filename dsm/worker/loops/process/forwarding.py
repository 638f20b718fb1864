"""Takes another rank's output, log records and warnings to rank 0.

Normally they travel in the rank's report.  During a long call, the output goes to the launcher instead, and
the rest through a *mailbox*: numbered arrays, and an atomic that counts them.
"""

import collections
import contextlib
import logging
import pickle
import sys
import threading
import traceback
import warnings
from typing import Any, TextIO

import numpy as np

from dsm.base.types import JOB_BARRIER
from dsm.errors import DSMError, WaitTimeoutError
from dsm.worker.loops.process import imports, program
from dsm.worker.loops.rank import SharedMemory

#: A stream's name and its text, or `_RECORD` or `_WARNING` and a pickle.
type Piece = tuple[str, Any]
_STREAMS, _RECORD, _WARNING, _POSTED = ("stdout", "stderr"), "record", "warning", "posted"
_MAILBOX = f"{JOB_BARRIER}.log"
#: Seconds for which rank 0 waits for an array that has been counted.
_POST_S = 5.0


class Outbox:
    """Holds back what a rank reports, so that rank 0 can show it before the call returns."""

    def __init__(self, memory: SharedMemory, holds_output: bool) -> None:
        self.pieces: collections.deque[Piece] = collections.deque()
        self._memory, self._count = memory, memory.atomic(_MAILBOX, relaxed=True)
        self._streams: dict[str, TextIO] = {name: getattr(sys, name) for name in _STREAMS if holds_output}
        self._lock = threading.Lock()
        for name, stream in self._streams.items():
            setattr(sys, name, _HeldStream(name, stream, self.pieces))
        self._originals = logging.Logger.callHandlers, warnings.showwarning
        imports.inherit_handlers()
        _replace(lambda logger, record: self._log(logger, record), self._warn)

    def _log(self, logger: Any, record: logging.LogRecord) -> None:
        if _has_own_handler(logger) or record.name.partition(".")[0] == "dsm":
            self._originals[0](logger, record)
            return
        try:
            logging.Formatter().format(record)
        except Exception:
            logging.Handler().handleError(record)
            return
        fields = vars(record) | {"msg": record.message, "args": None, "exc_info": None}
        self.pieces.append((_RECORD, pickle.dumps({name: _plain(value) for name, value in fields.items()})))

    def _warn(self, message: Any, category: type, filename: str, lineno: int, *_: Any, **__: Any) -> None:
        names = [(each.__module__, each.__qualname__) for each in category.__mro__]
        args = tuple(map(_plain, message.args))
        attributes = {name: _plain(value) for name, value in vars(message).items()}
        self.pieces.append((_WARNING, pickle.dumps((args, attributes, names, filename, lineno))))

    def _take(self) -> list[Piece]:
        taken = []
        with contextlib.suppress(IndexError):
            while True:
                taken.append(self.pieces.popleft())
        return taken

    def take(self) -> list[Piece]:
        """Return the pieces for a report."""
        with self._lock:
            taken = self._take()
        if any(name not in _STREAMS for name, _ in taken):
            with warnings.catch_warnings():  # resets the registries, so rank 0 decides which warnings repeat
                pass
        return taken

    def flush(self) -> None:
        """Pass everything on, because the call is taking long."""
        with self._lock:
            count = len(self.pieces)
            self.pieces.append((_POSTED, None))  # so the call cannot end without a report meanwhile
            taken = [self.pieces.popleft() for _ in range(count)]
            self._print(taken)
            if posted := [piece for piece in taken if piece[0] in (_RECORD, _WARNING)]:
                self._post(posted)

    def _post(self, pieces: list[Piece]) -> None:
        try:
            data = np.frombuffer(pickle.dumps(pieces), np.uint8)
            name = f"{_MAILBOX} {self._count.fetch_add(1)}"
            self._memory.from_array(name, data, consistency="sequential", replicas=0)
        except DSMError:  # the report takes them instead
            self.pieces.extendleft(reversed(pieces))

    def _print(self, pieces: list[Piece]) -> None:
        with contextlib.suppress(OSError, ValueError):
            for name, text in pieces:
                if name in self._streams:
                    self._streams[name].write(text)
            for stream in self._streams.values():
                stream.flush()

    def close(self) -> None:
        """Restore the standard streams and the handlers."""
        self._print(self._take())
        _replace(*self._originals)
        for name, stream in self._streams.items():
            setattr(sys, name, stream)


def _replace(call_handlers: Any, show_warning: Any) -> None:
    type.__setattr__(logging.Logger, "callHandlers", call_handlers)
    warnings.showwarning = show_warning


def _has_own_handler(logger: Any) -> bool:
    """Return whether a function has sent this rank's records elsewhere than to the console."""
    while logger:
        for handler in logger.handlers:
            is_console = type(handler) in (logging.StreamHandler, logging.NullHandler) and (
                getattr(handler, "stream", sys.stderr) in (sys.stdout, sys.stderr)
            )
            if not is_console and handler not in imports.inherited_handlers:
                return True
        logger = logger.propagate and logger.parent
    return False


def _plain(value: Any) -> Any:
    try:
        pickle.loads(pickle.dumps(value))
    except Exception:
        return str(value)
    return value


class _HeldStream:
    def __init__(self, name: str, stream: TextIO, pieces: collections.deque[Piece]) -> None:
        self._name, self._stream, self._pieces = name, stream, pieces

    def write(self, text: str) -> int:
        if not isinstance(text, str):
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        self._pieces.append((self._name, text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Inbox:
    """Shows the pieces on rank 0."""

    def __init__(self, memory: SharedMemory) -> None:
        self._memory, self._count = memory, memory.atomic(_MAILBOX, relaxed=True)
        self._read, self._lock = 0, threading.RLock()

    def poll(self) -> None:
        """Show what is in the mailbox."""
        with self._lock:
            for number in range(self._read, self._count.load()):
                self._read = number + 1
                with contextlib.suppress(WaitTimeoutError):  # its rank could not create it
                    array = self._memory.open(f"{_MAILBOX} {number}", _POST_S)
                    pieces = pickle.loads(array.tobytes())
                    self._memory.destroy(array)
                    self.show(pieces)

    def show(self, pieces: list[Piece]) -> None:
        """Show the pieces of a report."""
        if any(name == _POSTED for name, _ in pieces):
            self.poll()
        for name, data in pieces:
            try:
                _show(name, data)
            except Exception:  # as `logging` does for a handler's error
                traceback.print_exc()


def _show(name: str, data: Any) -> None:
    if name == _RECORD:
        record = logging.makeLogRecord(pickle.loads(data))
        logging.getLogger(record.name).handle(record)
    elif name == _WARNING:
        _warn(*pickle.loads(data))
    elif name in _STREAMS and (stream := getattr(sys, name)):
        stream.write(data)


def _warn(args: Any, attributes: Any, names: list[tuple[str, str]], filename: str, lineno: int) -> None:
    """Use the registry of the warning's module, so that a warning from all ranks appears once."""
    category = next(filter(None, (program.find(sys.modules.get(module), name) for module, name in names)))
    modules = (getattr(each, "__dict__", {}) for each in list(sys.modules.values()))
    variables = next((it for it in modules if it.get("__file__") == filename), vars(sys.modules["__main__"]))
    message = category.__new__(category)
    message.args = args
    vars(message).update(attributes)
    registry = variables.setdefault("__warningregistry__", {})
    with contextlib.suppress(Warning):  # the function has chosen not to make it an error
        warnings.warn_explicit(message, category, filename, lineno, variables["__name__"], registry)
