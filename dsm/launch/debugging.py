"""Shares the launcher's standard input among the ranks that have stopped in a debugger.

One process at a time has the *prompt*.  The others wait before they print anything, so the last output on
the screen belongs to the process that gets the next line.  A process loses the prompt whenever its program
runs, even for one step, because that step may wait for another rank that is at a breakpoint.
"""

import contextlib
import os
import select
import stat
from collections.abc import Callable
from functools import partial

from dsm.launch.callers import Caller
from dsm.launch.duplicates import name_ranks
from dsm.launch.stdio import in_foreground
from dsm.system.loop import Loop
from dsm.system.processes.launcher_socket import MAX_LINE_BYTES

#: After a step, the same process has this many seconds to stop again before another one gets the prompt.
STEP_S = 0.5


class DebuggerPrompt:
    """The queue of processes that have stopped in a debugger.

    Parameters
    ----------
    loop
        The event loop.
    report
        Prints a message.
    changed
        Called with the rank that has the prompt, or None, and whether the terminal is needed for it.
    ranks
        The number of ranks.
    may_read
        False if standard input is reserved for rank 0.
    """

    def __init__(
        self, loop: Loop, report: Callable[[str], None], changed: Callable[[int | None, bool], None],
        ranks: int, may_read: bool,
    ) -> None:  # fmt: skip
        self._loop = loop
        self._report = report
        self._changed = changed
        self._ranks = ranks
        self._input = _LineReader(loop) if may_read else None
        #: The rank of each caller that waits or has the prompt, in order of arrival.
        self._stopped: dict[Caller, int] = {}
        #: The caller that has the prompt.  It stays here for `STEP_S` after it has left `_stopped`.
        self._holder: Caller | None = None
        self._announced: int | None = None
        self._has_warned = False

    def request(self, caller: Caller, rank: int) -> None:
        """Give a caller the prompt as soon as it is free."""
        self._stopped[caller] = rank
        holder = self._holder
        is_back = (
            holder and holder not in self._stopped and (holder.host, holder.pid) == (caller.host, caller.pid)
        )
        if holder is None or is_back:
            self._grant(caller)

    def _grant(self, caller: Caller) -> None:
        self._holder, rank = caller, self._stopped[caller]
        if rank != self._announced and self._ranks > 1:
            self._announced = rank
            waiting = set(self._stopped.values()) - {rank}
            self._report(f"debugging rank {rank}" + (f"; next: {name_ranks(waiting)}" if waiting else ""))
        self._changed(rank, rank != 0)  # rank 0 has its own input
        caller.answer()

    def read_line(self, caller: Caller, rank: int) -> None:
        """Send the next line of input to the caller that has the prompt."""

        def deliver(line: bytes) -> None:
            if not line and not os.isatty(0) and not self._has_warned:
                self._has_warned = True
                self._report(
                    f"the debugger of rank {rank} gets no commands from standard input, so it quits. "
                    "Start dsm run on a terminal, or set PYTHONBREAKPOINT=0 to skip breakpoints"
                )
            caller.answer(line)

        if caller == self._holder and self._input:
            self._changed(rank, True)
            self._input.read(deliver)
        else:
            deliver(b"")

    def leave(self, caller: Caller) -> None:
        """Forget a caller whose connection has ended."""
        if self._stopped.pop(caller, None) is not None and caller == self._holder:
            if self._input:
                self._input.cancel()
            self._loop.call_later(STEP_S, partial(self._pass_on, caller))

    def host_lost(self, host: object) -> None:
        """Forget the callers on a host, which can no longer report the end of their connections."""
        for caller in [each for each in self._stopped if each.host is host]:
            self.leave(caller)

    def _pass_on(self, previous: Caller) -> None:
        if self._holder == previous:
            self._holder = None
            if self._stopped:
                self._grant(next(iter(self._stopped)))
            else:
                self._changed(None, False)

    def resume(self) -> None:
        """Call this after SIGCONT: the shell may have moved this process to the foreground."""
        if self._input:
            self._input.resume()

    def close(self) -> None:
        """Grant the prompt no more, and stop reading."""
        self._stopped.clear()
        if self._input:
            self._input.close()


class _LineReader:
    """Reads standard input on demand.  It reads single bytes, so that the next line stays for its reader."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._fd = -1
        self._line = b""
        self._deliver: Callable[[bytes], None] | None = None

    def read(self, deliver: Callable[[bytes], None]) -> None:
        """Call `deliver` with the next line, which is empty at the end of the input."""
        if self._fd < 0:
            with contextlib.suppress(OSError):
                self._fd = _reopen_input()
        if self._fd < 0:
            deliver(b"")
        else:
            self._deliver = deliver
            self.resume()

    def resume(self, _: int = 0) -> None:
        self._loop.unwatch(self._fd)
        if self._deliver is None or (os.isatty(self._fd) and not in_foreground(self._fd)):
            return
        while not self._line.endswith(b"\n") and len(self._line) < MAX_LINE_BYTES:
            if (byte := self._read_byte()) is None:
                self._loop.watch(self._fd, self.resume)
                return
            if not byte:
                break
            self._line += byte
        deliver, line, self._deliver, self._line = self._deliver, self._line, None, b""
        deliver(line)

    def _read_byte(self) -> bytes | None:
        """Return None if no byte is ready."""
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        try:  # poll never reports the end of a named pipe whose writer left before it was reopened
            return os.read(self._fd, 1) if not os.get_blocking(self._fd) or poll.poll(0) else None
        except BlockingIOError:
            return None
        except OSError:
            return b""

    def cancel(self) -> None:
        self._deliver = None
        self._loop.unwatch(self._fd)

    def close(self) -> None:
        self.cancel()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _reopen_input() -> int:
    """Return a descriptor for standard input.  Rank 0 may read a pipe too, so ours must not block."""
    if os.isatty(0) or stat.S_ISREG(os.fstat(0).st_mode):
        return os.dup(0)
    return os.open("/proc/self/fd/0", os.O_RDONLY | os.O_NONBLOCK)
