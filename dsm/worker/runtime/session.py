"""Sends a worker's requests to its node's manager over a local socket, and receives the answers.

Each `ManagerSession.call` sends one datagram with a number, and waits for the answer with the same number.
Several threads can wait at the same time, because some calls take a long time, such as opening a region that
another worker is still filling.  If a call is interrupted, its answer is dropped when it arrives, and the
descriptors in the answer are closed.  `undo` can then return a request that undoes what the manager has done.

The watcher thread of `dsm.worker.runtime.attachment` calls `receive`.  Everything that must happen in the
same order as the answers, such as mapping regions, also runs in this thread: the `arrived` callbacks, and
functions passed to `in_turn`.

This module uses no lock, because a signal handler can interrupt any step and make calls itself.  If two
threads compete for a step, a single dict operation (`popitem` or `setdefault`) decides which one gets it.
"""

import contextlib
import ctypes
import itertools
import os
import select
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

from dsm._native import ffi, lib
from dsm.errors import (
    AuthenticationError,
    DSMError,
    InternalError,
    LimitError,
    NodeLostError,
    WireError,
    error_for,
)
from dsm.protocol.wire import control
from dsm.system.network import control_socket
from dsm.worker.runtime import os_limits, region_labels
from dsm.worker.runtime.threads import check_may_wait
from dsm.worker.runtime.timer import Timed

#: If a signal arrives just before a thread blocks on a lock, Python runs its handler only after the wait.
_SIGNAL_CHECK_S = 1.0

#: Advice to include in an error message when the manager has exited.
_AFTER_LOSS = "Its arrays are lost. Start the program again, or call dsm.attach() for a new node"

#: `os.close` does not accept an integer of cffi.
_close = ffi.cast("int (*)(int)", ctypes.cast(ctypes.CDLL(None).close, ctypes.c_void_p).value or 0)


class Descriptors:
    """The descriptors that arrived with an answer.  The object closes any that are not taken."""

    def __init__(self, descriptors: list[int], cut: bool = False, withheld: str = "") -> None:
        #: Each closes itself when it is freed.  That runs no Python code, which Ctrl-C could cut short.
        self._descriptors = [ffi.gc(ffi.cast("int", each), _close) for each in descriptors]
        #: True if some are missing, because this process has too many open files or they were withheld.
        self.cut = cut or bool(withheld)
        #: Why the manager could not send them.
        self._withheld = withheld

    def __len__(self) -> int:
        return len(self._descriptors)

    def take(self, count: int) -> tuple[int, ...]:
        """Return all descriptors, which the caller must close.

        Raises
        ------
        LimitError
            This process has too many open files, or the manager could not send them.
        InternalError
            There are fewer or more than `count` descriptors.
        """
        if len(self._descriptors) != count:
            if self.cut:
                reason = self._withheld or os_limits.explain_descriptors()
                raise LimitError(f"cannot open {count} more files for shared memory: {reason}")
            raise InternalError(f"the manager sent {len(self)} descriptors instead of {count}")
        taken, self._descriptors = self._descriptors, []
        for each in taken:
            ffi.gc(each, None)
        return tuple(map(int, taken))

    def close(self) -> None:
        """Close the descriptors that were not taken."""
        self._descriptors.clear()


class _Waiting:
    """A call in progress."""

    __slots__ = ("_end", "answer", "answered", "arrived", "descriptors", "error", "undo")

    def __init__(
        self, arrived: Callable[[Any, Descriptors], object] | None, undo: Callable[[Any], Any] | None
    ) -> None:
        #: Held until the answer has arrived, or the manager is lost.
        self.answered = threading.Lock()
        self.answered.acquire()
        self.answer: Any = None
        self.descriptors = Descriptors([])
        self.error: Exception | None = None
        self.arrived = arrived
        self.undo = undo
        #: Empty while the call is in progress; see `settle`.
        self._end: dict[str, bool] = {}

    def settle(self, answered: bool) -> bool:
        """Record whether the call was answered or abandoned, and return the outcome.

        Only the first call of this method sets the outcome.
        """
        return self._end.setdefault("answered", answered)


class ManagerSession:
    """A connection to this node's manager.

    Parameters
    ----------
    connection
        A connected SOCK_SEQPACKET socket, which the session closes.
    address
        The manager's address, for messages.
    """

    def __init__(self, connection: socket.socket, address: str) -> None:
        self.address = address
        self._socket = connection
        #: Calls in progress, by number.  Whichever thread removes a call also wakes its caller.
        self._waiting: dict[int, _Waiting] = {}
        self._numbers = itertools.count(1)
        self._error: DSMError | None = None

    @property
    def lost(self) -> bool:
        """Whether the manager has exited or this session has been closed."""
        return self._error is not None

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        return self._socket.fileno()

    def call[R](
        self,
        body: Any,
        expect: type[R],
        *,
        arrived: Callable[[R, Descriptors], None] | None = None,
        undo: Callable[[R], Any] | None = None,
        timeout_s: float | Callable[[], float] | None = None,
    ) -> tuple[R, Descriptors]:
        """Send a request and wait for its answer.

        Parameters
        ----------
        body
            A request from `dsm.protocol.wire.control`.
        expect
            The type of a successful answer.
        arrived
            Called with a successful answer in the thread that receives it, before that thread receives later
            answers.  It is called even if this call has been interrupted.  If it raises an exception, this
            call raises the same one.
        undo
            Called with a successful answer if this call has been interrupted.  Returns a request that undoes
            what the manager did, or None.
        timeout_s
            Seconds after which the call raises `TimeoutError`; None means no limit.  A function returns the
            seconds that are left, and is asked again when they have passed.

        Returns
        -------
        R
            The answer.
        Descriptors
            The descriptors that arrived with the answer.

        Raises
        ------
        NodeLostError
            The manager has exited.
        DSMError
            The manager refused the request.
        """
        check_may_wait()
        waiting = _Waiting(arrived, undo)
        try:
            with Timed("call"):
                if self._ask(body, waiting):
                    self._wait(waiting, timeout_s)
        except BaseException:
            self._abandon(waiting)
            raise
        if waiting.error is not None:
            raise _again(waiting.error)
        if isinstance(waiting.answer, control.Failed):
            raise error_for(waiting.answer.status, waiting.answer.message)
        if not isinstance(waiting.answer, expect):
            raise InternalError(
                f"the manager answered {type(body).__name__} with {type(waiting.answer).__name__}"
            )
        return waiting.answer, waiting.descriptors

    def _wait(self, waiting: _Waiting, timeout_s: float | Callable[[], float] | None) -> None:
        """Wait for an answer.  If Python has stopped the watcher at shutdown, read the socket directly."""
        if callable(timeout_s):
            while not waiting.answered.acquire(timeout=max(timeout_s(), _SIGNAL_CHECK_S)):
                if timeout_s() <= 0:
                    raise TimeoutError
            return
        slice_s = _SIGNAL_CHECK_S if timeout_s is None else timeout_s
        while not waiting.answered.acquire(timeout=0 if sys.is_finalizing() else slice_s):
            if timeout_s is not None:
                raise TimeoutError
            if not sys.is_finalizing():
                lib.dsm_timer_lap()
                continue
            poll = select.poll()
            poll.register(self._socket, select.POLLIN)
            poll.poll()
            self.receive()

    def _ask(self, body: Any, waiting: _Waiting) -> bool:
        """Send a request; return False if there will be no answer because the session is closed."""
        number = next(self._numbers)
        self._waiting[number] = waiting
        if self._error is not None and self._waiting.pop(number, None) is not None:  # `lose` missed this
            waiting.error = self._error
            return False
        self._send(number, body)
        return True

    def _send(self, number: int, body: Any) -> None:
        try:
            control_socket.send_call(self._socket, number, body)
        except OSError as error:
            self.lose(
                NodeLostError(
                    f"the manager of this node ({self.address}) has ended ({error.strerror}). {_AFTER_LOSS}"
                )
            )
            assert self._error is not None
            raise _again(self._error) from None  # another thread may have set it first

    def _abandon(self, waiting: _Waiting) -> None:
        """Abandon a call, and undo it as soon as its answer has arrived."""
        if waiting.settle(answered=False):
            self._undo(waiting)

    def _undo(self, waiting: _Waiting) -> None:
        has_succeeded = waiting.answer is not None and not isinstance(waiting.answer, control.Failed)
        if has_succeeded and waiting.undo and (request := waiting.undo(waiting.answer)) is not None:
            self.post(request)

    def receive(self) -> bool:
        """Receive one datagram, if there is one; return False if the session has ended."""
        try:
            answer, fds, cut = control_socket.receive_answer(self._socket, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return True
        except WireError as error:
            self.lose(InternalError(f"the manager sent a {error}"))
            return False
        except OSError, EOFError:
            self.lose(NodeLostError(f"the manager of this node ({self.address}) has ended. {_AFTER_LOSS}"))
            return False
        # If this process has too many open files, only this call fails; the session continues.
        self._accept(answer, Descriptors(fds, cut, answer.withheld))
        return True

    def _accept(self, answer: control.Answer, descriptors: Descriptors) -> None:
        if isinstance(answer.body, control.NodeWarning):
            found = region_labels.find(answer.body.address)
            where = f"{region_labels.label(found[0])}, byte {found[1]}: " if found else ""
            with contextlib.suppress(OSError):  # not `sys.stderr`: a faulting thread may hold its lock
                os.write(2, f"dsm: {where}{answer.body.text}\n".encode())
        waiting = self._waiting.pop(answer.number, None)
        if waiting is None:
            return
        if waiting.arrived is not None and not isinstance(answer.body, control.Failed):
            try:
                waiting.arrived(answer.body, descriptors)
            except Exception as error:
                waiting.error = error
        waiting.answer, waiting.descriptors = answer.body, descriptors
        if waiting.settle(answered=True):
            waiting.answered.release()
        else:
            waiting.descriptors = Descriptors([])
            self._undo(waiting)

    def post(self, body: Any, arrived: Callable[[Any, Descriptors], object] | None = None) -> None:
        """Send a request without waiting for its answer.  `arrived` is the same as in `call`."""
        waiting = _Waiting(arrived, None)
        waiting.settle(answered=False)
        self._ask(body, waiting)

    def in_turn(self, work: Callable[[], object]) -> None:
        """Run `work` soon in the thread that receives answers, so that no region is mapped at the same time.

        If the session ends first, `work` never runs.
        """
        self.post(control.ListNodes(), lambda answer, received: work())

    def lose(self, error: DSMError) -> None:
        """Make all calls that are in progress, and all later calls, fail with `error`."""
        if self._error is None:
            self._error = error
        while True:
            try:
                _, waiting = self._waiting.popitem()
            except KeyError:
                return
            waiting.error = self._error
            if waiting.settle(answered=True):
                waiting.answered.release()

    def close(self) -> None:
        """Close this process's copy of the socket, after `lose` or in a forked child."""
        self._socket.close()


def _again(error: Exception) -> Exception:
    """Return a copy of `error`, because several threads may raise it and each one adds its own traceback."""
    return type(error)(*error.args) if isinstance(error, DSMError) else error


def connect(address: str) -> ManagerSession:
    """Connect to the manager at `address`.  Raises the errors of `control_socket.connect`."""
    try:
        return ManagerSession(control_socket.connect(address, None), address)
    except AuthenticationError as error:
        raise AuthenticationError(
            f"cannot attach: {error}. Unset DSM_NODE, or run both as the same user"
        ) from None
