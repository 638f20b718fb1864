"""Times the waits that the shim cannot see, for profiles and the dashboard."""

from dsm._native import lib
from dsm.protocol.wire.monitoring.profile import WAIT_KINDS, WaitKind


class Timed:
    """A block that counts as one wait, including all faults and calls inside it."""

    __slots__ = ("_is_timed", "_kind")

    def __init__(self, kind: WaitKind) -> None:
        self._kind = WAIT_KINDS.index(kind)

    def __enter__(self) -> None:
        try:
            self._is_timed = lib.dsm_timer_start(self._kind, 0)
        except BaseException:  # from a signal handler; a running timer would hide all later waits
            lib.dsm_timer_stop()
            raise

    def __exit__(self, *_: object) -> None:
        if self._is_timed:
            lib.dsm_timer_stop()
