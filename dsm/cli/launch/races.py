"""Gets the result of ``dsm run --check-races`` from a manager, after the workers have exited."""

from __future__ import annotations

import socket
from collections.abc import Callable

from dsm.base.limits import MAX_CONTROL_BYTES
from dsm.protocol.wire import control
from dsm.protocol.wire.races import RaceReport, ReportRaces
from dsm.system import race_report
from dsm.system.loop import Loop


def verdict(report: RaceReport) -> tuple[int, list[str]]:
    """Return the exit status that a report calls for, and its messages."""
    return race_report.RACE_STATUS * race_report.has_failed(report), list(race_report.messages(report))


def one_node() -> tuple[int, list[str]]:
    """Return the verdict on a job with one node."""
    return verdict(RaceReport(is_final=True, nodes=1))


def no_answer() -> tuple[int, list[str]]:
    """Return the verdict if the nodes provide no report."""
    return verdict(race_report.unanswered())


def request_verdict(loop: Loop, address: str, then: Callable[[int, list[str]], None]) -> None:
    """Ask the manager at a local socket.  Call `then` with the verdict once it answers or exits."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)

    def receive(_: int) -> None:
        loop.unwatch(connection.fileno())
        with connection:
            try:
                data = connection.recv(MAX_CONTROL_BYTES)
            except OSError:
                data = b""
        report = control.decode_answer(data).body if data else None
        then(*(verdict(report) if isinstance(report, RaceReport) else no_answer()))

    try:
        connection.connect("\0" + address.removeprefix("@"))
        connection.send(control.encode(control.Call(1, ReportRaces())))
    except OSError:
        connection.close()
        then(*no_answer())
    else:
        loop.watch(connection.fileno(), receive)
