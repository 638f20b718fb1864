"""What a rank sends back after a parallel call: its result or exception, its output and its notes."""

import contextlib
import traceback
from typing import Any, NamedTuple

from dsm.worker.collectives.encoding import Parts
from dsm.worker.loops.pickles import libraries
from dsm.worker.loops.process.forwarding import Piece
from dsm.worker.loops.state.codec import Codec
from dsm.worker.loops.state.messages import Note

_MAX_CAUSES = 10


class RemoteTraceback(Exception):
    """The cause of another rank's exception.  Its text is the traceback on that rank."""


class Report(NamedTuple):
    """The end of a call on one rank."""

    #: The pickle of the result, or of the exception.
    parts: Parts
    output: list[Piece]
    notes: list[Note]
    #: For an exception and each of its causes: the file, line and function of each frame, and the message.
    trace: list[tuple[list[tuple[str, int, str]], str]]

    def read(self, rank: int, codec: Codec) -> Any:
        """Return the result or the exception.  Only rank 0 has the source lines of a notebook's cells."""
        value = codec.unpickled(self.parts)
        if self.trace:
            texts = []
            for frames, message in self.trace:
                lines = traceback.format_list([(*frame, None) for frame in frames])
                texts.append("".join(["Traceback (most recent call last):\n", *lines, message]))
            chain = "\nThat led to another exception:\n\n".join(texts)
            value.__cause__ = RemoteTraceback(f"on rank {rank}\n{chain.rstrip()}")
        return value


def failure_report(error: BaseException, output: list[Piece], notes: list[Note], codec: Codec) -> Report:
    """Describe an exception."""
    trace: list[tuple[list[tuple[str, int, str]], str]] = []
    cause: BaseException | None = error
    while cause is not None and len(trace) < _MAX_CAUSES:
        frames = [
            (frame.f_code.co_filename, line, frame.f_code.co_name)
            for frame, line in traceback.walk_tb(cause.__traceback__)
            if frame.f_globals.get("__package__") != __package__
        ]
        trace.insert(0, (frames, "".join(traceback.format_exception_only(cause))))
        cause = cause.__cause__ if cause.__suppress_context__ else cause.__context__
    return Report(_pickle_error(error, codec), output, notes, trace)


def _pickle_error(error: BaseException, codec: Codec) -> Parts:
    """An exception's own ``__reduce__`` may fail, or return arguments that its class does not take."""
    for each in error, libraries.BareError(error):
        with contextlib.suppress(Exception):
            codec.unpickled(parts := codec.pickled_error(each))
            return parts
    return codec.pickled_result(RuntimeError(f"{type(error).__name__}: {error}"))
