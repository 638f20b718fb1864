"""Gets the result of ``dsm run --check-races`` from a manager, after the workers have exited."""

import contextlib
from collections.abc import Callable

from dsm.errors import DSMError
from dsm.protocol.wire.races import RaceReport, ReportRaces
from dsm.system import race_report
from dsm.system.loop import Loop
from dsm.system.network import control_socket


def verdict(report: RaceReport) -> tuple[int, list[str]]:
    """Return the exit status that a report calls for, and its messages."""
    return race_report.RACE_STATUS * race_report.has_failed(report), list(race_report.messages(report))


def no_answer() -> tuple[int, list[str]]:
    """Return the verdict if the nodes provide no report."""
    return verdict(race_report.unanswered())


def request_verdict(
    loop: Loop, address: str, timeout_s: float | None, then: Callable[[int, list[str]], None]
) -> None:
    """Ask the manager at a local socket.  Call `then` with the verdict once it answers or exits."""

    def receive(_: int) -> None:
        report = None
        loop.unwatch(connection.fileno())
        with connection, contextlib.suppress(DSMError, OSError, EOFError):
            report = control_socket.receive_answer(connection)[0].body
        then(*(verdict(report) if isinstance(report, RaceReport) else no_answer()))

    try:
        connection = control_socket.connect(address, 0)
        control_socket.send_call(connection, 1, ReportRaces(timeout_s=timeout_s))
    except DSMError, OSError:
        then(*no_answer())
    else:
        loop.watch(connection.fileno(), receive)
