"""Asks a local manager for the profile, races or diagnosis of a job, while the launcher's loop keeps running.

Launchers import this module on first use, because other jobs start faster without msgspec.
"""

import contextlib
import os
import socket
from collections.abc import Callable, Collection

import msgspec

from dsm.base.limits import PROFILE_TIMEOUT_S
from dsm.diagnosis.chains import diagnose
from dsm.errors import DSMError
from dsm.inspection import ANSWER_S
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.profile import EndProfile, ProfileText
from dsm.protocol.wire.monitoring.status import ClusterStatus
from dsm.protocol.wire.races import RaceReport, ReportRaces
from dsm.system import race_report
from dsm.system.loop import Loop
from dsm.system.network import control_socket


def end_profile(loop: Loop, address: str, is_cancelled: Callable[[], bool]) -> str:
    """Have a manager write the profile, and return its summary; empty unless it is the coordinator."""
    answers: list[object] = []
    cancel = _ask(loop, address, EndProfile(), answers.append)
    loop.run_until(lambda: bool(answers) or is_cancelled(), PROFILE_TIMEOUT_S)
    cancel()
    return "".join(it.text for it in answers if isinstance(it, ProfileText))


def request_races(
    loop: Loop, address: str, timeout_s: float | None, then: Callable[[int, list[str]], None]
) -> None:
    """Finish the race check.  Call `then` with the `race_verdict` once the manager answers or exits."""
    _ask(loop, address, ReportRaces(timeout_s=timeout_s), lambda answer: then(*race_verdict(answer)))


def race_verdict(answer: object) -> tuple[int, list[str]]:
    """Return the exit status and the messages for a report, or for the lack of one."""
    report = answer if isinstance(answer, RaceReport) else race_report.unanswered()
    return race_report.RACE_STATUS * race_report.has_failed(report), list(race_report.messages(report))


def request_diagnosis(
    loop: Loop, address: str, blocked: Collection[int], then: Callable[[list[str]], None]
) -> None:
    """Call `then` with the sentences of `dsm status` on a job that seems stuck.

    There is no call if the manager does not answer, or if a worker may still continue.  That includes every
    worker whose process id is not in `blocked`, such as a busy child of a rank.
    """

    def answered(cluster: object) -> None:
        if isinstance(cluster, ClusterStatus) and _is_stuck(cluster, blocked):
            then(diagnose(cluster))

    loop.call_later(ANSWER_S, _ask(loop, address, control.GetStatus(False), answered))


def _is_stuck(cluster: ClusterStatus, blocked: Collection[int]) -> bool:
    return all(
        worker.pid in blocked and worker.waits and not any(wait.fenced for wait in worker.waits)
        for node in cluster.nodes
        for worker in node.workers
    )  # the page timeout ends a wait for a fence


def _ask(
    loop: Loop, address: str, request: control.Request, then: Callable[[object], None]
) -> Callable[[], None]:
    """Call `then` with a manager's answer, or with None on failure; return a function that cancels this."""
    pending = contextlib.ExitStack()

    def receive(_: int) -> None:
        with pending:
            answer = _receive(connection)
        then(answer)

    try:
        connection = pending.enter_context(control_socket.connect(address, 0))
        control_socket.send_call(connection, 1, request)
    except DSMError, OSError:
        pending.close()
        then(None)
    else:
        loop.watch(connection.fileno(), receive)
        pending.callback(loop.unwatch, connection.fileno())
    return pending.close


def _receive(connection: socket.socket) -> object:
    with contextlib.suppress(DSMError, OSError, EOFError), contextlib.ExitStack() as stack:
        answer, fds, _ = control_socket.receive_answer(connection)
        for fd in fds:
            stack.callback(os.close, fd)
        if isinstance(answer.body, control.StatusReply) and fds:
            return msgspec.msgpack.decode(os.pread(fds[0], answer.body.nbytes, 0), type=ClusterStatus)
        return answer.body
    return None
