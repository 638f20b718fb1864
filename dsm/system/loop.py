"""The event loop: a single thread that waits for descriptors and timers and runs their callbacks.

Managers, lease servers and launchers do all their work in callbacks of a `Loop`, so a callback must never
block.  A manager also receives work through shared memory.  It therefore gives its loop a function that waits
for descriptors and shared memory together, and serves the links to other nodes meanwhile.

In each round, the loop handles posted work first, then descriptors in the order in which they became ready,
and then timers that are due.  Finally it calls `on_round`.
"""

import contextlib
import heapq
import os
import select
import socket
import time
from collections.abc import Callable
from typing import Final

from dsm.base.limits import FAIR_SHARE
from dsm.system.processes.pidfd import open_pidfd

IN: Final = select.EPOLLIN
OUT: Final = select.EPOLLOUT
HANGUP: Final = select.EPOLLHUP | select.EPOLLERR
#: How many seconds to ignore a listener after running out of descriptors for new connections.
ACCEPT_PAUSE_S: Final = 1.0
#: The longest time that the loop sleeps.  With this limit, a lost wake-up only delays work.
_SLEEP_MAX_NS = 1_000_000_000

#: ``wait(epoll_fd, spin_ns, timeout_ns)`` returns a list of posted words and a list of (descriptor, events).
#: If `epoll_fd` is -1, it only returns what has already been posted.
Wait = Callable[[int, int, int], tuple[list[int], list[tuple[int, int]]]]
#: ``call_later(seconds, callback)`` sets a timer, like `Loop.call_later`.
CallLater = Callable[[float, Callable[[], None]], None]


class Loop:
    """Runs callbacks when descriptors are ready, when timers are due, and when work has been posted.

    Parameters
    ----------
    spin_ns
        How long to poll after an event before sleeping.  Polling uses processor time, but it avoids the delay
        of waking up for the next event.
    wait
        A function to call instead of ``epoll.poll``.  The posted words that it returns are passed to
        `on_posted`.
    """

    def __init__(self, spin_ns: int = 0, wait: Wait | None = None) -> None:
        self._epoll = select.epoll()
        self._spin_ns = spin_ns
        self._wait = wait or self._poll
        self._callbacks: dict[int, Callable[[int], None]] = {}
        #: A heap of (due time in monotonic nanoseconds, number, callback).  The numbers keep timers that are
        #: due at the same time in order.
        self._timers: list[tuple[int, int, Callable[[], None]]] = []
        self._timer_count = 0
        self._running = False
        self._reserves: dict[int, Reserve] = {}
        self.on_posted: Callable[[list[int]], None]
        #: Called with the monotonic time at the end of each round.  Returns the time by which it must be
        #: called again, or None.
        self.on_round: Callable[[int], int | None] = lambda now_ns: None
        #: Called just before each wait, when no other callback is running.
        self.before_wait: list[Callable[[], None]] = []
        self._was_busy = False

    # -- descriptors -------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the epoll descriptor."""
        return self._epoll.fileno()

    def watch(self, fd: int, callback: Callable[[int], None], events: int = IN) -> None:
        """Call ``callback(events)`` whenever one of `events` is ready on `fd`."""
        self._epoll.register(fd, events)
        self._callbacks[fd] = callback

    def modify(self, fd: int, events: int) -> None:
        """Change the events for which `fd` is watched."""
        self._epoll.modify(fd, events)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd` if it is being watched.  Call this before closing the descriptor."""
        if self._callbacks.pop(fd, None) is not None:
            self._epoll.unregister(fd)
            if fd in self._reserves:
                self._reserves.pop(fd).spend()

    def watch_exit(self, pid: int, callback: Callable[[], None]) -> bool:
        """Call `callback` when a process exits.  Return False instead if there is no such process."""

        def exited(_events: int) -> None:
            self.unwatch(pidfd)
            os.close(pidfd)
            callback()

        try:
            pidfd = open_pidfd(pid)
        except ProcessLookupError:
            return False
        self.watch(pidfd, exited)
        return True

    def accept(
        self,
        listener: socket.socket,
        accepted: Callable[[socket.socket], None],
        exhausted: Callable[[OSError, socket.socket | None], None],
    ) -> None:
        """Start accepting connections from a listener, at most `FAIR_SHARE` in each round.

        The loop keeps one descriptor in reserve for each listener.  When the process or the system runs out
        of descriptors, the loop closes the reserve descriptor to make room for the next connection.
        `exhausted` can then tell the peer why it is being refused.  libev's manual describes the problem
        under "The special problem of accept()ing when you can't".

        Parameters
        ----------
        listener
            A non-blocking socket that is already listening.  Call `unwatch` before closing it.
        accepted
            Called with each new connection, which is non-blocking.
        exhausted
            Called as ``exhausted(error, connection)`` when there are no descriptors left.  The connection is
            None if the reserve descriptor was already used; the listener is then ignored for
            `ACCEPT_PAUSE_S`.
        """
        reserve = self._reserves[listener.fileno()] = Reserve()
        self.watch(listener.fileno(), lambda _: self._accept(listener, reserve, accepted, exhausted))

    def _accept(
        self,
        listener: socket.socket,
        reserve: Reserve,
        accepted: Callable[[socket.socket], None],
        exhausted: Callable[[OSError, socket.socket | None], None],
    ) -> None:
        reserve.hold()
        lack: OSError | None = None
        for _ in range(FAIR_SHARE):
            try:
                sock, _address = listener.accept()
            except BlockingIOError:
                return
            except ConnectionAbortedError:
                continue
            except OSError as error:
                lack = error
                if reserve.spend():
                    continue
                self._pause(listener.fileno(), reserve)
                exhausted(error, None)
                return
            sock.setblocking(False)
            if lack is None:
                accepted(sock)
            else:
                exhausted(lack, sock)
                lack = None
                reserve.hold()

    def _pause(self, fd: int, reserve: Reserve) -> None:
        """Ignore a listener for a while, because it stays ready and would keep the loop from sleeping."""
        self.modify(fd, 0)

        def resume() -> None:
            if self._reserves.get(fd) is reserve:
                self.modify(fd, IN)

        self.call_later(ACCEPT_PAUSE_S, resume)

    # -- time --------------------------------------------------------------------------------------------

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call `callback` once after `seconds`.  If `seconds` is 0, call it before the loop next sleeps."""
        self._timer_count += 1
        due = time.monotonic_ns() + int(seconds * 1e9)
        heapq.heappush(self._timers, (due, self._timer_count, callback))

    def set_timeout(self, seconds: float, expire: Callable[[], None]) -> None:
        """Like `call_later`, for a peer's deadline.

        A pause of this loop counts for at most half of the time, and the loop polls again before it expires.
        """
        self.call_later(seconds / 2, lambda: self.call_later(seconds / 2, lambda: self.call_later(0, expire)))

    # -- running -----------------------------------------------------------------------------------------

    def drive(self, on_posted: Callable[[list[int]], None], on_round: Callable[[int], int | None]) -> None:
        """Register the consumer of posted work.  A loop with its own `wait` needs one before it runs."""
        self.on_posted, self.on_round = on_posted, on_round

    def stop(self) -> None:
        """Make `run` return after the current round."""
        self._running = False

    def run(self, until: Callable[[], bool] | None = None) -> None:
        """Run until `stop` is called or ``until()`` returns True at the start of a round."""
        self._running = True
        wait, callbacks, timers = self._wait, self._callbacks, self._timers
        epoll = self._epoll.fileno()
        monotonic_ns = time.monotonic_ns
        deadline: int | None = None
        spin = self._spin_ns
        while self._running and (until is None or not until()):
            for prepare in self.before_wait:
                prepare()
            if timers and (deadline is None or timers[0][0] < deadline):
                deadline = timers[0][0]
            timeout = _SLEEP_MAX_NS if deadline is None else deadline - monotonic_ns()
            if not 0 <= timeout <= _SLEEP_MAX_NS:
                timeout = 0 if timeout < 0 else _SLEEP_MAX_NS
            posted, ready = wait(epoll, spin, timeout)
            if posted:
                self.on_posted(posted)
            for fd, events in ready:
                callback = callbacks.get(fd)  # an earlier callback may have removed it
                if callback is not None:
                    callback(events)
            now = monotonic_ns()
            while timers and timers[0][0] <= now:
                heapq.heappop(timers)[2]()
            deadline = self.on_round(now)

    def run_until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Run until ``condition()`` is true; return False if that takes longer than `timeout_s`."""
        if timeout_s is None:
            self.run(condition)
            return True
        end = time.monotonic_ns() + int(timeout_s * 1e9)
        self.call_later(timeout_s, lambda: None)
        met = False

        def over() -> bool:
            nonlocal met
            met = condition()
            return met or time.monotonic_ns() >= end

        self.run(over)
        return met

    def dispatch_posted(self) -> None:
        """Handle all work that has already been posted."""
        while posted := self._wait(-1, 0, 0)[0]:
            self.on_posted(posted)

    def _poll(self, _epoll_fd: int, spin_ns: int, timeout_ns: int) -> tuple[list[int], list[tuple[int, int]]]:
        """Wait for descriptors only.  Loops that receive no posted work use this."""
        poll = self._epoll.poll
        most = len(self._callbacks) + 1  # a lower limit would lose the order of readiness
        ready = poll(0, most)
        if not ready and self._was_busy:
            end = time.monotonic_ns() + min(spin_ns, timeout_ns)
            while not ready and time.monotonic_ns() < end:
                os.sched_yield()
                ready = poll(0, most)
            timeout_ns -= spin_ns
        if not ready and timeout_ns > 0:
            ready = poll(timeout_ns / 1e9, most)
        self._was_busy = bool(ready)
        return [], ready

    def close(self) -> None:
        """Close the loop's own descriptors.  The descriptors that it was watching stay open."""
        self._callbacks.clear()
        self._epoll.close()
        for reserve in self._reserves.values():
            reserve.spend()
        self._reserves.clear()


class Reserve:
    """A descriptor that can be closed to make room for another one."""

    def __init__(self) -> None:
        self._fd = -1
        self.hold()

    @property
    def held(self) -> bool:
        """Whether the descriptor is open."""
        return self._fd >= 0

    def hold(self) -> None:
        """Open the descriptor unless it is already open.  Do nothing if no descriptors are available."""
        if self._fd < 0:
            with contextlib.suppress(OSError):
                self._fd = os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC)

    def spend(self) -> bool:
        """Close the descriptor; return whether it was open."""
        fd, self._fd = self._fd, -1
        if fd < 0:
            return False
        os.close(fd)
        return True
