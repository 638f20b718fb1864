"""What a rank sends back after a parallel call: its result or exception, and its output."""

from __future__ import annotations

import collections
import contextlib
import copy
import sys
import traceback
from typing import Any, NamedTuple, TextIO

from dsm.errors import UsageError
from dsm.worker.loops import values
from dsm.worker.loops.values import Parts

_STREAMS = ("stdout", "stderr")
_MAX_CAUSES = 10


class RemoteTraceback(Exception):
    """The cause of another rank's exception.  Its text is the traceback on that rank."""


class Report(NamedTuple):
    """The end of a call on one rank."""

    #: The pickle of the result, or of the exception.
    parts: Parts
    #: The name of a stream, and the text.
    output: list[tuple[str, str]]
    #: For an exception and each of its causes: the file, line and function of each frame, and the message.
    trace: list[tuple[list[tuple[str, int, str]], str]]

    def read(self, rank: int) -> Any:
        """Return the result or the exception.  Only rank 0 has the source lines of a notebook's cells."""
        value = values.unpickled_result(self.parts)
        if self.trace:
            texts = []
            for frames, message in self.trace:
                lines = traceback.format_list([(*frame, None) for frame in frames])
                texts.append("".join(["Traceback (most recent call last):\n", *lines, message]))
            chain = "\nThat led to another exception:\n\n".join(texts)
            value.__cause__ = RemoteTraceback(f"on rank {rank}\n{chain.rstrip()}")
        return value


def pickle_result(result: Any) -> Parts:
    """Raise `UsageError` if the function's result cannot travel."""
    try:
        return values.sendable(values.pickled_result(result))
    except Exception as error:
        raise UsageError(
            f"cannot send the function's result to rank 0: {error}. Return a value that can be pickled"
        ) from error


def failure_report(error: BaseException, output: list[tuple[str, str]]) -> Report:
    """Describe an exception."""
    trace: list[tuple[list[tuple[str, int, str]], str]] = []
    cause: BaseException | None = error
    while cause and len(trace) < _MAX_CAUSES:
        frames = [
            (frame.f_code.co_filename, line, frame.f_code.co_name)
            for frame, line in traceback.walk_tb(cause.__traceback__)
            if frame.f_globals.get("__package__") != __package__
        ]
        trace.insert(0, (frames, "".join(traceback.format_exception_only(cause))))
        cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
    return Report(_pickle_error(error), output, trace)


def _pickle_error(error: BaseException) -> Parts:
    """Many exceptions cannot be rebuilt from their `args`, and some attributes cannot be pickled."""
    with contextlib.suppress(Exception):
        if str(copy.copy(error)) == str(error):  # a copy is rebuilt like a pickle
            return values.sendable(values.pickled_result(error))
    for rest in (error.args, vars(error)), ((str(error),), {}):
        with contextlib.suppress(Exception):
            return values.sendable(values.pickled_result(_Bare(type(error), *rest)))
    return values.pickled_result(RuntimeError(f"{type(error).__name__}: {error}"))


class _Bare(NamedTuple):
    """Arrives as an exception whose ``__init__`` has not run."""

    kind: type[BaseException]
    args: tuple[Any, ...]
    attributes: dict[str, Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return _bare_error, tuple(self)


def _bare_error(
    kind: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any]
) -> BaseException:
    error = kind.__new__(kind)
    error.args = args
    vars(error).update(attributes)
    return error


class HeldOutput:
    """Holds back what a rank prints, so that rank 0 can print it before the call returns."""

    def __init__(self) -> None:
        self.pieces: collections.deque[tuple[str, str]] = collections.deque()
        self._streams: dict[str, TextIO] = {}

    def capture(self) -> None:
        """Replace the standard streams."""
        for name in _STREAMS:
            self._streams[name] = getattr(sys, name)
            setattr(sys, name, _HeldStream(name, self._streams[name], self.pieces))

    def take(self) -> list[tuple[str, str]]:
        """Return the output since the last call of this method."""
        taken = []
        with contextlib.suppress(IndexError):
            while True:
                taken.append(self.pieces.popleft())
        return taken

    def release(self) -> None:
        """Pass the output on to the launcher, because the call is taking long or the process is ending."""
        with contextlib.suppress(OSError, ValueError):
            for name, text in self.take():
                self._streams[name].write(text)
            for stream in self._streams.values():
                stream.flush()

    def close(self) -> None:
        """Restore the standard streams."""
        self.release()
        for name, stream in self._streams.items():
            setattr(sys, name, stream)


class _HeldStream:
    def __init__(self, name: str, stream: TextIO, pieces: collections.deque[tuple[str, str]]) -> None:
        self._name, self._stream, self._pieces = name, stream, pieces

    def write(self, text: str) -> int:
        if not isinstance(text, str):
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        self._pieces.append((self._name, text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def show(output: list[tuple[str, str]]) -> None:
    """Print another rank's output."""
    for name, text in output:
        if stream := getattr(sys, name):
            stream.write(text)
