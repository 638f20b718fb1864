"""Notices stores to the local copy of a data object that the program has not pushed."""

import atexit
import os
import sys
import threading
import weakref
import zlib

from dsm.errors import UsageError
from dsm.services.protocol.wire.store.objects import ObjectRecord
from dsm.services.store.objects.memory import ObjectMemory


class LocalCopy:
    """The memory of an object that this process cannot map."""

    def __init__(self, memory: ObjectMemory, record: ObjectRecord) -> None:
        self._bytes, self.record = memory.view(0, record.size), record
        #: Of the bytes that were last pushed or pulled.  None while no other process can see the object.
        self._checksum: int | None = None

    def checksum(self) -> int:
        """Return the checksum of the copy."""
        return zlib.crc32(self._bytes)

    def note_exchange(self, checksum: int | None) -> None:
        """Remember that the object equals the copy, or what the copy was when it had `checksum`."""
        self._checksum = self.checksum() if checksum is None else checksum

    @property
    def has_changed(self) -> bool:
        """Whether the copy has stores that the object lacks."""
        return self._checksum is not None and self._checksum != self.checksum()


class LocalCopies:
    """The local copies of one client or node."""

    def __init__(self) -> None:
        self._copies: set[LocalCopy] = set()
        #: The objects whose copies were dropped with stores.
        self._lost: list[ObjectRecord] = []
        weakref.finalize(self, _check_unclosed, self._copies, self._lost, os.getpid())

    def add(self, copy: LocalCopy, owner: object) -> None:
        """Watch a copy until its `owner` is collected."""
        self._copies.add(copy)
        weakref.finalize(owner, _drop, self._copies, self._lost, copy).atexit = False

    def check_dropped(self) -> None:
        """Raise `UsageError` if a copy has been dropped with stores since the last check."""
        _check_lost(self._lost)

    def close(self) -> None:
        """Raise `UsageError` if any copy has stores."""
        _check_all(self._copies, self._lost, os.getpid())


def _drop(copies: set[LocalCopy], lost: list[ObjectRecord], copy: LocalCopy) -> None:
    if copy in copies:
        copies.discard(copy)
        lost += [copy.record] * copy.has_changed


def _check_all(copies: set[LocalCopy], lost: list[ObjectRecord], pid: int) -> None:
    if pid == os.getpid():
        for copy in list(copies):
            _drop(copies, lost, copy)
        _check_lost(lost)


def _check_unclosed(copies: set[LocalCopy], lost: list[ObjectRecord], pid: int) -> None:
    """No caller can get this error, so it ends the process with status 1 once the program has ended."""
    try:
        _check_all(copies, lost, pid)
    except UsageError as error:
        if threading.main_thread().is_alive():
            atexit.register(_exit, str(error))
        else:
            _exit(str(error))


def _exit(reason: str) -> None:
    try:
        print(f"dsm: exiting with status 1, because {reason}", file=sys.stderr, flush=True)
        sys.stdout.flush()
    finally:
        os._exit(1)


def _check_lost(lost: list[ObjectRecord]) -> None:
    if lost:
        record, lost[:] = lost[0], []
        raise UsageError(
            f"stores to object {record.number:x}{record.tag and f' of type {record.tag!r}'} are lost, "
            "because this process had only a copy. Call obj.push() after storing, or work on obj.array.copy()"
        )
