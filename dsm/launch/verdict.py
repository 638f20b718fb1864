"""Gets the verdict of `dsm status` on a job that seems stuck, without blocking the launcher."""

import contextlib
import os
import socket
from collections.abc import Callable, Collection

import msgspec

from dsm.diagnosis.chains import diagnose
from dsm.errors import DSMError
from dsm.inspection import ANSWER_S
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.status import ClusterStatus
from dsm.system.loop import Loop
from dsm.system.network import control_socket


def request_diagnosis(
    loop: Loop, address: str, blocked: Collection[int], then: Callable[[list[str]], None]
) -> None:
    """Ask the manager at a local socket, and call `then` with the sentences.

    There is no call if the manager does not answer, or if a worker may still continue.  That includes every
    worker whose process id is not in `blocked`, such as a busy child of a rank.
    """

    def close() -> None:
        loop.unwatch(connection.fileno())
        connection.close()

    def receive(_: int) -> None:
        cluster = _receive(connection)
        close()
        if cluster and _is_stuck(cluster, blocked):
            then(diagnose(cluster))

    with contextlib.suppress(DSMError, OSError):
        connection = control_socket.connect(address, 0)
        loop.call_later(ANSWER_S, close)
        control_socket.send_call(connection, 1, control.GetStatus(False))
        loop.watch(connection.fileno(), receive)


def _receive(connection: socket.socket) -> ClusterStatus | None:
    with contextlib.suppress(DSMError, OSError, EOFError), contextlib.ExitStack() as stack:
        answer, fds, _ = control_socket.receive_answer(connection)
        for fd in fds:
            stack.callback(os.close, fd)
        if isinstance(answer.body, control.StatusReply) and fds:
            return msgspec.msgpack.decode(os.pread(fds[0], answer.body.nbytes, 0), type=ClusterStatus)
    return None


def _is_stuck(cluster: ClusterStatus, blocked: Collection[int]) -> bool:
    return all(
        worker.pid in blocked and worker.waits and not any(wait.fenced for wait in worker.waits)
        for node in cluster.nodes
        for worker in node.workers
    )  # the page timeout ends a wait for a fence
