"""Ends the profile of a job whose workers have exited."""

import contextlib
from collections.abc import Callable, Iterable

from dsm.base.limits import PROFILE_TIMEOUT_S
from dsm.base.settings import settings
from dsm.errors import DSMError
from dsm.launch.managers import LaunchedManager
from dsm.system.loop import Loop


def end_profile(loop: Loop, managers: Iterable[LaunchedManager], is_cancelled: Callable[[], bool]) -> str:
    """Have the coordinator write the files, and return the summary; empty unless it is among `managers`."""
    if settings.profile:
        for manager in managers:
            if manager.socket and not manager.has_ended() and not manager.is_stopped:
                with contextlib.suppress(DSMError, OSError, EOFError):
                    if summary := _ask(loop, manager.socket, is_cancelled):
                        return summary
    return ""


def _ask(loop: Loop, address: str, is_cancelled: Callable[[], bool]) -> str:
    from dsm.protocol.wire.monitoring.profile import EndProfile, ProfileText  # other jobs need no msgspec
    from dsm.system.network import control_socket

    events: list[int] = []
    with control_socket.connect(address, 0) as connection:
        control_socket.send_call(connection, 1, EndProfile())
        loop.watch(connection.fileno(), events.append)
        loop.run_until(lambda: bool(events) or is_cancelled(), PROFILE_TIMEOUT_S)
        loop.unwatch(connection.fileno())
        answer = control_socket.receive_answer(connection)[0].body
    return answer.text if isinstance(answer, ProfileText) else ""
