"""Notices stores to the local copy of a data object that the program has not pushed."""

from __future__ import annotations

import os
import weakref
import zlib

from dsm.errors import UsageError
from dsm.protocol.wire.store.objects import ObjectRecord
from dsm.store.objects.memory import ObjectMemory


class LocalCopy:
    """The memory of an object that this process cannot map."""

    def __init__(self, memory: ObjectMemory, record: ObjectRecord) -> None:
        self._bytes, self.record = memory.view(0, record.size), record
        #: Of the bytes that were last pushed or pulled.  None while no other process can see the object.
        self._checksum: int | None = None

    def note_exchange(self) -> None:
        """Remember that the copy equals the object."""
        self._checksum = zlib.crc32(self._bytes)

    @property
    def has_changed(self) -> bool:
        """Whether the copy has stores that the object lacks."""
        return self._checksum is not None and self._checksum != zlib.crc32(self._bytes)


class LocalCopies:
    """The local copies of one client or node."""

    def __init__(self) -> None:
        self._copies: set[LocalCopy] = set()
        #: The objects whose copies were dropped with stores.
        self._lost: list[ObjectRecord] = []
        # For a client that is never closed.  Python prints the error.
        weakref.finalize(self, _check_all, self._copies, self._lost, os.getpid())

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


def _check_lost(lost: list[ObjectRecord]) -> None:
    if lost:
        record, lost[:] = lost[0], []
        raise UsageError(
            f"stores to object {record.number:x}{record.tag and f' of type {record.tag!r}'} are lost, "
            "because this process had only a copy. Call obj.push() after storing, or work on obj.array.copy()"
        )
