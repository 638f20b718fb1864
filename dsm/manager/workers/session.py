"""Serves the node's local socket, through which workers attach and send requests.

Parts of the manager register a handler for each type of request.  The manager considers a worker gone when
its connection closes or its process exits, whichever comes first.

The manager stops reading from a process that has `MAX_UNANSWERED` open requests or is not reading its
answers.  This limits the manager's memory use per process without dropping any answers.
"""

import contextlib
import errno
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from types import UnionType
from typing import Any

import msgspec
from msgspec.structs import replace

from dsm._native import ControlBlock, worker_control_block_bytes
from dsm.base.limits import (
    FAIR_SHARE,
    MAX_UNANSWERED,
    MAX_UNATTACHED,
    MAX_WORKERS_PER_NODE,
)
from dsm.errors import DSMError, InternalError, LimitError, Status, status_of
from dsm.manager.events import Event
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.storage.resources import shortage
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.monitoring.administration import Administer
from dsm.protocol.wire.monitoring.observation import AwaitEnd, Observe
from dsm.protocol.wire.monitoring.profile import EndProfile, Position
from dsm.protocol.wire.races import ReportRaces
from dsm.system.log import LimitedLog, logger
from dsm.system.loop import HANGUP, IN, OUT, Loop
from dsm.system.network import control_socket
from dsm.system.network.sockets import shut_down
from dsm.system.processes.manager_process import listen_at, peer_of
from dsm.system.processes.pidfd import open_pidfd

#: Requests that need no attached worker.  The command-line tools use them.
_BEFORE_ATTACH = (
    control.Attach,
    control.GetStatus,
    control.GetPages,
    Observe,
    AwaitEnd,
    Administer,
    EndProfile,
    control.FindAncestor,
    ReportRaces,
)


#: ``handler(session, number, body)`` answers request `number` once, immediately or later, or raises
#: `DSMError`.
RequestHandler = Callable[["WorkerSession", int, Any], None]


class WorkerSession:
    """One connection on the local socket; `worker` is -1 until it has attached."""

    def __init__(self, sock: socket.socket, pid: int, changed: Callable[[WorkerSession], None]) -> None:
        self.sock = sock
        self.pid = pid
        self.pidfd = -1
        self.worker = -1
        self.rank = -1
        #: True if the worker announced its exit, which distinguishes a normal exit from a crash.
        self.left = False
        #: False for a child that shares the rank of its parent.
        self.holds_rank = False
        self.program = ""
        #: The latest report of a serial script's rank 0.
        self.position: Position | None = None
        self.control_block_fd = -1
        #: Wakes the worker's service thread.
        self.nudge_fd = -1
        #: Open requests by number, with the time in nanoseconds at which each arrived, for `dsm status`.
        self.requests: dict[int, tuple[control.Request, int]] = {}
        self.closed = False
        #: Number of open requests.
        self.unanswered = 0
        #: Answers that did not fit into the socket, with their descriptors.
        self.unsent: deque[tuple[control.Answer, list[int]]] = deque()
        #: Events for which the loop is watching the socket.
        self.events = IN
        #: Called when `is_behind` or `unsent` may have changed.
        self._changed = changed

    @property
    def is_behind(self) -> bool:
        """Whether the process must read answers before the manager reads further requests."""
        return bool(self.unsent) or self.unanswered >= MAX_UNANSWERED

    def answer(self, number: int, body: control.Reply, fds: tuple[int, ...] = ()) -> None:
        """Send the answer to request `number`, unless the connection is closed."""
        if self.closed:
            return
        self.requests.pop(number, None)
        self.unanswered -= 1
        answer = control.Answer(number, body)
        try:
            if self.unsent or not control_socket.send_answer(self.sock, answer, fds):
                # The caller closes its descriptors, so a queued answer needs duplicates of them.
                self.unsent.append((answer, _duplicates(fds)))
        except OSError as error:
            self.unsent.append((replace(answer, withheld=shortage(error)), []))
        self._changed(self)

    def warn(self, text: str, address: int = 0) -> bool:
        """Have the worker print a warning; return False if its socket does not accept it."""
        try:
            return control_socket.send_answer(
                self.sock, control.Answer(0, control.NodeWarning(text, address))
            )
        except OSError:
            return False

    def drain(self) -> None:
        """Send as many queued answers as the socket accepts, if necessary without their descriptors."""
        while self.unsent:
            answer, fds = self.unsent[0]
            try:
                if not control_socket.send_answer(self.sock, answer, fds):
                    break
                self.unsent.popleft()
            except OSError as error:
                if fds:
                    self.unsent[0] = replace(answer, withheld=shortage(error)), []
                else:  # only a hangup can end the process's wait
                    logger.warning("cannot answer process %d, so it is disconnected: %s", self.pid, error)
                    shut_down(self.sock)
                    self.drop_answers()
            _close_all(fds)
        self._changed(self)

    def drop_answers(self) -> None:
        """Discard the queued answers."""
        while self.unsent:
            _close_all(self.unsent.popleft()[1])

    def answer_in_file(self, number: int, body: control.Reply, parts: Iterable[bytes]) -> None:
        """Write `parts` to a file and answer with its descriptor, since they may not fit into a datagram."""
        try:
            fd = os.memfd_create("dsm-answer", os.MFD_CLOEXEC)
            try:
                with open(fd, "wb", closefd=False) as file:
                    file.writelines(parts)
                self.answer(number, body, (fd,))
            finally:
                os.close(fd)
        except OSError as error:
            self.fail(number, Status.LIMIT, shortage(error))

    def fail(self, number: int, status: int, message: str) -> None:
        """Refuse request `number`."""
        self.answer(number, control.Failed(status, message))

    def refuse(self, number: int, reply: object) -> None:
        """Refuse request `number` because the coordinator refused it."""
        if isinstance(reply, control.Failed):
            self.answer(number, reply)
        else:
            self.fail(number, Status.INTERNAL, f"the coordinator answered {type(reply).__name__}")


def relay(
    coordinator: CoordinatorClient,
    expected: type | UnionType,
    session: WorkerSession,
    number: int,
    question: meta.Question,
    then: Callable[[Any], None] | None = None,
) -> None:
    """Pass a worker's request to the coordinator, and refuse it unless the reply has the `expected` type.

    ``then(reply)`` answers the worker; by default, the worker gets the reply itself.  `Finished` always
    becomes `Done`.  With its first two arguments bound, this function is a `RequestHandler`.
    """
    answer = then or partial(session.answer, number)

    def replied(reply: meta.Reply) -> None:
        if not isinstance(reply, expected):
            session.refuse(number, reply)
        elif isinstance(reply, meta.Finished):
            session.answer(number, control.Done())
        else:
            answer(reply)

    coordinator.ask(session.worker, question, replied)


def _duplicates(descriptors: Sequence[int]) -> list[int]:
    made: list[int] = []
    try:
        for descriptor in descriptors:
            made.append(os.dup(descriptor))
    except OSError:
        _close_all(made)
        raise
    return made


def _close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


@dataclass(eq=False, repr=False)
class Sessions:
    """Tracks the connections of local processes, and which of these processes are workers."""

    #: The manager's loop, and the node's control block.
    _loop: Loop
    _control_block: ControlBlock
    #: Name of the local socket, ``@dsm-…``.
    name: str
    #: For warnings about refused processes.
    _log: LimitedLog
    #: The local socket, if it is already bound.
    _listener: socket.socket | None = None

    def __post_init__(self) -> None:
        self._handlers: dict[type, RequestHandler] = {}
        #: Each takes the number of a worker that has ended, and returns the seconds to delay its removal.
        self.removal_delays: list[Callable[[int], float]] = []
        #: The first step of a removal: withdraw the worker's queued work, and save what must outlive it.
        self.on_leaving: Event[WorkerSession] = Event()
        #: The second step: release what the worker holds.
        self.on_gone: Event[WorkerSession] = Event()
        #: The manager is shutting down, and can still answer.
        self.on_closing: Event[[]] = Event()
        #: A worker has been admitted or removed.
        self.on_workers_changed: Event[[]] = Event()
        self.workers: dict[int, WorkerSession] = {}
        self._open: set[WorkerSession] = set()
        #: Connections of processes that have not attached, oldest first.
        self._unattached: dict[WorkerSession, None] = {}
        self._listeners = [self._listener or listen_at(self.name)]

    def on(self, request: type, handler: RequestHandler) -> None:
        """Register the handler for a type of request."""
        self._handlers[request] = handler

    def warn(self, text: str, address: int = 0) -> None:
        """Have one worker print a warning, with the name of the array at `address`."""
        for session in self.workers.values():
            if session.warn(text, address):
                return

    def accept_workers(self, alias: str) -> None:
        """Start accepting connections.  Also listen at `alias`, unless another manager is using it."""
        try:
            self._listeners.append(listen_at(alias))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        for listener in self._listeners:
            listener.setblocking(False)
            listener.listen()  # SO_PEERCRED reports the last process that called listen()
            self._loop.accept(listener, self._begin, self._exhausted)

    def _exhausted(self, error: OSError, sock: socket.socket | None) -> None:
        """Handle a connection for which the manager has no descriptors left.

        The manager accepts the connection anyway, so that the process learns the reason when its request
        fails.
        """
        if sock is not None:
            self._begin(sock)
            return
        self._log.warn(
            "workers that could not be accepted",
            f"cannot accept a worker: {error.strerror}. Trying again in a second.",
        )

    def _begin(self, sock: socket.socket) -> None:
        pid, uid = peer_of(sock)
        if uid != os.geteuid():
            # `dsm status` has to connect to learn who owns a socket.  A worker reports the error itself.
            logger.debug("refused process %d: it runs as another user (%d)", pid, uid)
            sock.close()
            return
        if len(self._unattached) >= MAX_UNATTACHED:
            oldest = next(iter(self._unattached))
            self._log.warn(
                "refused processes",
                f"refused process {oldest.pid}: more than {MAX_UNATTACHED} connections have not attached",
            )
            self.close_session(oldest)
        session = WorkerSession(sock, pid, self._watch)
        self._open.add(session)
        self._unattached[session] = None
        self._loop.watch(sock.fileno(), lambda events: self._ready(session, events))

    def _watch(self, session: WorkerSession) -> None:
        """Tell the loop what to wait for: room to send answers, new requests, or only a hangup."""
        events = OUT if session.unsent else 0 if session.is_behind else IN
        if events != session.events and not session.closed:
            session.events = events
            self._loop.modify(session.sock.fileno(), events)

    def _ready(self, session: WorkerSession, events: int) -> None:
        if events & OUT:
            session.drain()
        if events & HANGUP and session.is_behind:
            session.drop_answers()  # the process has hung up, but its last requests must be handled
            session.unanswered = 0
        if events & (IN | HANGUP) and not session.is_behind:
            self._receive(session)

    def _receive(self, session: WorkerSession) -> None:
        for _ in range(FAIR_SHARE):
            if session.closed or session.is_behind:
                return
            data = control_socket.receive_call(session.sock)
            if data is None:
                return
            if not data:
                self.close_session(session)
                return
            try:
                call = control.decode_call(data)
            except msgspec.MsgspecError as error:
                self._log.warn(
                    "malformed requests", f"process {session.pid} sent a malformed request: {error}"
                )
                number = control.number_of(data)
                if number is None:
                    if session.worker >= 0:
                        # Keep the worker anyway: its threads may be waiting in page faults.
                        continue
                    self.close_session(session)
                    return
                session.unanswered += 1
                session.fail(number, Status.USAGE, f"malformed request: {error}")
                continue
            if isinstance(call.body, control.Leave):
                session.left = True
                continue
            session.requests[call.number] = (call.body, time.monotonic_ns())
            session.unanswered += 1
            try:
                if session.worker < 0 and not isinstance(call.body, _BEFORE_ATTACH):
                    session.fail(call.number, Status.USAGE, "the first request of a worker must be Attach")
                else:
                    self._handlers[type(call.body)](session, call.number, call.body)
            except DSMError as error:
                if isinstance(error, InternalError):
                    logger.error(
                        "request %s from process %d failed",
                        type(call.body).__name__,
                        session.pid,
                        exc_info=True,
                    )
                session.fail(call.number, status_of(error), str(error))
            except (OSError, MemoryError) as error:  # no descriptors or no memory
                session.fail(call.number, Status.LIMIT, shortage(error))

    def admit(self, session: WorkerSession) -> None:
        """Make a process a worker by giving it a number and a control block.

        Raises
        ------
        LimitError
            The node already has `MAX_WORKERS_PER_NODE` workers.
        """
        if session.worker >= 0:
            return
        free = next((n for n in range(MAX_WORKERS_PER_NODE) if n not in self.workers), None)
        if free is None:
            raise LimitError(
                f"cannot attach to this node: it has {MAX_WORKERS_PER_NODE} workers, the maximum. "
                "Start fewer processes per node, or start another node."
            )
        with contextlib.ExitStack() as undo:
            control_block_fd = os.memfd_create(f"dsm-control-block-{session.pid}", os.MFD_CLOEXEC)
            undo.callback(os.close, control_block_fd)
            os.ftruncate(control_block_fd, worker_control_block_bytes())
            nudge_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            undo.callback(os.close, nudge_fd)
            self._control_block.add(free, control_block_fd, nudge_fd)
            undo.pop_all()
        session.control_block_fd, session.nudge_fd = control_block_fd, nudge_fd
        session.worker = free
        self._unattached.pop(session, None)
        self.workers[free] = session
        with contextlib.suppress(OSError):
            # A child that inherited the connection may keep it open after the process has exited.
            session.pidfd = open_pidfd(session.pid)
            self._loop.watch(session.pidfd, lambda _: self.close_session(session))
        self.on_workers_changed()

    def close_session(self, session: WorkerSession) -> None:
        """Close a connection, and release everything that its worker holds."""
        if session.closed:
            return
        session.closed = True
        self._open.discard(session)
        self._unattached.pop(session, None)
        self._loop.unwatch(session.sock.fileno())
        session.drop_answers()
        if session.pidfd >= 0:
            self._loop.unwatch(session.pidfd)
            os.close(session.pidfd)
        session.sock.close()
        if session.worker >= 0:
            self._loop.dispatch_posted()  # handle the calls that the worker posted before it exited
            self._remove_worker(session)

    def _remove_worker(self, session: WorkerSession) -> None:
        delay_s = max((delay(session.worker) for delay in self.removal_delays), default=0)
        if delay_s:  # ordering rule 73
            self._loop.call_later(delay_s, lambda: self._remove_worker(session))
            return
        del self.workers[session.worker]
        logger.info("worker %d (rank %d, process %d) left", session.worker, session.rank, session.pid)
        self.on_leaving(session)
        self.on_gone(session)
        self.on_workers_changed()
        self._control_block.remove(session.worker)
        os.close(session.control_block_fd)
        os.close(session.nudge_fd)

    def close(self) -> None:
        """Close every connection and the listeners."""
        self.on_closing()
        for session in list(self._open):
            session.closed = True
            self._loop.unwatch(session.sock.fileno())
            session.drop_answers()
            session.sock.close()
        for listener in self._listeners:
            self._loop.unwatch(listener.fileno())
            listener.close()
