"""Merges the output of many processes into a launcher's output, and passes keyboard input to rank 0.

A `Relay` reads one output stream of one process and passes whole lines to a `Sink`, which writes to the
launcher's standard output or standard error.  Lines from different processes are therefore never mixed.  If
both are the same file, they share one sink, because a write can end within a line.  If a sink's output is
read slowly, its relays stop reading.  The processes then have to wait, but the launcher does not.

A sink's descriptor stays in blocking mode, because the shell uses the same open file.  Writes still do not
block: when poll reports that the descriptor is writable, Linux accepts at least PIPE_BUF bytes.
"""

import os
import re
import select
from collections import deque
from collections.abc import Callable
from functools import partial

from dsm.system.loop import OUT, Loop

#: Size of one write.  A pipe that poll reports as writable accepts this many bytes without blocking.
_CHUNK_BYTES = 4096
#: A sink is full when more than this many bytes are waiting to be written.
_BACKLOG_BYTES = 1 << 20
#: Longer lines are passed on in pieces.
MAX_LINE_BYTES = 1 << 20
#: How many bytes of the most recent output a relay keeps.
TAIL_BYTES = 1 << 16
#: An unfinished line is shown after this many seconds if it may be a prompt or a progress bar.
_PROMPT_S = 0.1
READ_BYTES = 1 << 16
#: This many reads are enough to empty even the largest pipe.
DRAIN_READS = 64
_ERASE = b"\x1b[K"
#: Updates of a progress bar (`dsm.worker.runtime.progress`).  Each returns to the start of its line.
_BAR = re.compile(rb"(?:\x1b\[K[^\r\n]*\r(?!\n))+")


class Cursor:
    """The cursor of a terminal, which standard output and standard error can share."""

    #: The source of the unfinished line that the cursor is on, or None if the cursor is at the start of a
    #: line.
    source: object = None
    #: True if the line shows a progress bar, which the next output replaces.
    has_bar = False


class Sink:
    """The launcher's standard output or standard error.

    Parameters
    ----------
    loop
        The event loop that waits until the output is writable.
    fd
        The descriptor to write to.
    cursor
        The cursor of the terminal or file that `fd` refers to.
    on_broken
        Called once with the error if a write fails.  All later output is discarded.
    """

    def __init__(self, loop: Loop, fd: int, cursor: Cursor, on_broken: Callable[[OSError], None]) -> None:
        self.fd = fd
        self.is_terminal = os.isatty(fd)
        self._broken = False
        self._on_broken = on_broken
        self._loop = loop
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        self._watched = False
        self._waiters: list[Callable[[], None]] = []
        self._cursor = cursor
        self._poll = select.poll()
        self._poll.register(fd, select.POLLOUT)

    @property
    def full(self) -> bool:
        """Whether relays must wait before they write more."""
        return self._queued > _BACKLOG_BYTES

    @property
    def empty(self) -> bool:
        """Whether all output has been written or discarded."""
        return not self._queue

    def write(self, source: object, data: bytes, prefix: bytes = b"") -> None:
        """Write `data` from `source`, with `prefix` before each line.

        If another source has left a line unfinished, start a new line first.  A progress bar gets no prefix.
        """
        if not data or self._broken:
            return
        continues = self._cursor.source is source
        bar = _BAR.match(data) if self.is_terminal and not continues else None
        start = bar[0] if bar else b""
        data = data[len(start) :]
        if data and (bar or self._cursor.has_bar):
            start += _ERASE
        self._cursor.has_bar = not data
        if prefix and data:
            body, end = (data[:-1], b"\n") if data.endswith(b"\n") else (data, b"")
            data = (b"" if continues else prefix) + body.replace(b"\n", b"\n" + prefix) + end
        if self._cursor.source is not None and not continues:
            start = b"\n" + start
        self._cursor.source = None if not data or data.endswith(b"\n") else source
        data = start + data
        self._queue.append(memoryview(data))
        self._queued += len(data)
        self.flush()

    def flush(self, _: int = 0) -> None:
        """Write as much as possible without blocking."""
        while self._queue:
            if not self._poll.poll(0):
                self._watch(True)
                return
            try:
                written = os.write(self.fd, self._queue[0][:_CHUNK_BYTES])
            except BlockingIOError:
                self._watch(True)
                return
            except OSError as error:
                self._broken = True
                self._queue.clear()
                self._queued = 0
                self._on_broken(error)
                break
            self._queued -= written
            if written == len(self._queue[0]):
                self._queue.popleft()
            else:
                self._queue[0] = self._queue[0][written:]
        self._watch(False)
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter()

    def _watch(self, on: bool) -> None:
        if on != self._watched:
            self._watched = on
            if on:
                self._loop.watch(self.fd, self.flush, OUT)
            else:
                self._loop.unwatch(self.fd)

    def when_empty(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as all output has been written or discarded."""
        if self.empty:
            callback()
        else:
            self._waiters.append(callback)


def output_sinks(loop: Loop, on_broken: Callable[[OSError], None]) -> tuple[Sink, Sink]:
    """Return the sinks for standard output and standard error."""
    cursor = Cursor()
    stdout = Sink(loop, 1, cursor, on_broken)
    if os.path.sameopenfile(1, 2):
        return stdout, stdout
    return stdout, Sink(loop, 2, cursor if os.isatty(1) and os.isatty(2) else Cursor(), on_broken)


class Relay:
    """Passes one output stream of a process on to a sink.

    Parameters
    ----------
    loop
        The event loop that waits for output.
    fd
        The read end of the stream's pipe, which the relay closes when the stream ends.  With -1, the
        caller passes the output to `feed`.
    sink
        Where the output goes.
    prefix
        Text to print before each line.
    deliver
        Receives the relay and its lines instead of the sink, and passes them to `show` when they are due.
    """

    def __init__(
        self,
        loop: Loop,
        fd: int,
        sink: Sink,
        prefix: bytes,
        deliver: Callable[[Relay, bytes], None] | None = None,
    ) -> None:
        self._deliver = deliver or Relay.show
        self._loop = loop
        self._fd = fd
        self.sink = sink
        self.prefix = prefix
        self._line = bytearray()
        self._prompt_pending = False
        #: Counts the times that output was passed on.
        self._passed = 0
        #: True while an unfinished line may be a prompt, which a user is waiting for.
        self.shows_prompts = sink.is_terminal
        self._muted = False
        #: The last bytes of the stream.
        self.tail = bytearray()
        if fd >= 0:
            os.set_blocking(fd, False)
            loop.watch(fd, self._readable)

    def _readable(self, _: int) -> None:
        if self.sink.full:
            self._loop.unwatch(self._fd)
            self.sink.when_empty(self.resume)
        else:
            self._read()

    def resume(self) -> None:
        """Start reading again."""
        if self._fd >= 0:
            self._loop.watch(self._fd, self._readable)

    def drain(self) -> None:
        """Read what is left in the pipe after the process has exited, even if the sink is full."""
        for _ in range(DRAIN_READS):  # a child of the process may never stop writing
            if self._fd < 0 or not self._read():
                break

    def _read(self) -> bool:
        """Read once; return False if there was nothing to read."""
        try:
            data = os.read(self._fd, READ_BYTES)
        except BlockingIOError:
            return False
        self.feed(data)
        return bool(data)

    def feed(self, data: bytes) -> None:
        """Take the next bytes of the stream; empty bytes mark its end."""
        if not data:
            self.close()
            return
        self.tail += data
        if len(self.tail) > 2 * TAIL_BYTES:
            del self.tail[:-TAIL_BYTES]
        self._line += data
        end = self._line.rfind(b"\n", max(0, len(self._line) - len(data))) + 1
        if not end and len(self._line) > MAX_LINE_BYTES:
            end = len(self._line)
        if end:
            self._pass_on(end)
        self._schedule_prompt()

    def _schedule_prompt(self) -> None:
        # A progress bar returns to the start of its line.  A last "\r" may instead be half of "\r\n".
        if (
            self._line
            and not self._prompt_pending
            and (self.shows_prompts or self._line.find(b"\r", 0, -1) >= 0)
        ):
            self._prompt_pending = True
            self._loop.call_later(_PROMPT_S, partial(self._show_prompt, self._passed))

    def _pass_on(self, end: int) -> None:
        self._passed += 1
        lines = bytes(self._line[:end])
        del self._line[:end]
        if lines and not self._muted:
            self._deliver(self, lines)

    def show(self, lines: bytes) -> None:
        """Write lines of this stream to the sink."""
        self.sink.write(self, lines, self.prefix)

    def _show_prompt(self, passed: int) -> None:
        self._prompt_pending = False
        if passed == self._passed:
            self.flush()
        else:  # that line has ended, and the current one is younger
            self._schedule_prompt()

    def flush(self) -> None:
        """Pass on any unfinished line."""
        self._pass_on(len(self._line))

    def mute(self) -> None:
        """Discard all further output, but keep reading it so that the process does not block."""
        self._muted = True

    def close(self) -> None:
        """Flush any unfinished line to the sink, and close the pipe."""
        self.flush()
        if self._fd >= 0:
            self._loop.unwatch(self._fd)
            os.close(self._fd)
            self._fd = -1


def in_foreground(terminal: int) -> bool:
    """Return whether this process can read a terminal without being stopped by the kernel."""
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False  # the terminal does not control this process


class Keyboard:
    """Passes terminal input on to a pipe that is the standard input of rank 0.

    Rank 0 cannot read the terminal itself: only the foreground process group can, and each worker has its own
    process group.

    Parameters
    ----------
    loop
        The event loop that waits for input.
    terminal
        Descriptor of the terminal.
    pipe
        Write end of the pipe, which this object closes.
    """

    def __init__(self, loop: Loop, terminal: int, pipe: int) -> None:
        self._loop = loop
        self._terminal = terminal
        self._pipe = pipe
        self._typed = b""
        self._is_lent = False
        os.set_blocking(pipe, False)
        self.resume()

    def resume(self) -> None:
        """Read from the terminal, unless this process is in the background, where the kernel would stop it.

        Call this again after SIGCONT: the shell may have moved this process to the foreground.
        """
        if self._pipe >= 0 and not self._typed:
            self._loop.unwatch(self._terminal)
            if not self._is_lent and in_foreground(self._terminal):
                self._loop.watch(self._terminal, self._read)

    def lend(self, is_lent: bool) -> None:
        """Leave the terminal to another reader, or take it back."""
        self._is_lent = is_lent
        self.resume()

    def _read(self, _: int) -> None:
        if not in_foreground(self._terminal):
            self._loop.unwatch(self._terminal)
            return
        try:
            self._typed = os.read(self._terminal, 4096)
        except OSError:
            self._typed = b""
        if self._typed:
            self._write()
        else:
            self.close()

    def _write(self, _: int = 0) -> None:
        try:
            written = os.write(self._pipe, self._typed)
        except BlockingIOError:
            written = 0
        except OSError:
            self.close()  # rank 0 has closed its input
            return
        self._typed = self._typed[written:]
        self._loop.unwatch(self._pipe)
        if self._typed:
            self._loop.unwatch(self._terminal)
            self._loop.watch(self._pipe, self._write, OUT)
        else:
            self.resume()

    def close(self) -> None:
        """Close rank 0's standard input."""
        if self._pipe >= 0:
            self._loop.unwatch(self._terminal)
            self._loop.unwatch(self._pipe)
            os.close(self._pipe)
            self._pipe = -1
