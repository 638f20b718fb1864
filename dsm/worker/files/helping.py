"""Lets the ranks that load one name at about the same time each read their own rows.

The call is not collective, so no rank may wait for one that has not called it.  The first caller creates the
array, and leads.  It notes the array's number in a small *ticket*, with a flag for each rank's rows.  A rank
reads rows only while it holds their lock and their flag is clear.  The leader reads its own rows, and then
all that are still unread, so a late, failed or dead helper costs only time.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator
from typing import Any

from dsm.base.types import RegionOptions
from dsm.errors import ClosedError, OwnerDiedError, UnknownNameError, UsageError
from dsm.worker.arrays import layouts
from dsm.worker.arrays.regions import Region

#: A smaller array takes less time to read than to arrange help for.
_MIN_BYTES = 1 << 20
#: Before the ticket's flags: the number of the array, and a checksum of the leader's files.
_NUMBER, _FILES, _FLAGS = range(3)


def is_worthwhile(node: Any, options: RegionOptions) -> bool:
    """Return whether other ranks can help to fill a new array."""
    if options.name is None or options.writer is not None or options.nbytes < _MIN_BYTES or node._is_serial:
        return False
    try:
        return bool(node.rank < node.size > 1)
    except UsageError:  # the size of the job is unknown
        return False


@contextlib.contextmanager
def _locked(node: Any, name: object) -> Iterator[None]:
    lock = node.lock(f"dsm.load.{name}")
    with contextlib.suppress(OwnerDiedError):  # its flag is still clear
        lock.acquire()
    try:
        yield
    finally:
        lock.release()


def _checksum(value: object) -> int:
    return int.from_bytes(hashlib.sha256(ascii(value).encode()).digest()[:7])


class Team:
    """One caller's place among those that load a name.  Call `close` in any case.

    Parameters
    ----------
    files
        Describes the files.  A rank whose host has other ones does not help.
    read
        ``read(region, rank)`` stores a rank's rows.
    """

    def __init__(self, node: Any, name: str, files: object, read: Callable[[Region, int], None]) -> None:
        self._node, self._files, self._read = node, _checksum(files), read
        self._ticket: Region | None = None
        options = layouts.array_options(
            f"dsm.load.{_checksum(name):x}", _FLAGS + node.size, "i8", consistency="sequential", fill=0,
            home="first-touch", page_size=4096, order="C", max_staleness=None, replicas=None, writer=None,
        )  # fmt: skip
        with contextlib.suppress(ClosedError, UnknownNameError):  # the leader has finished, or failed
            ticket, is_leader = node._regions.create(options, ready=False)
            if is_leader:
                self._ticket = ticket
            else:
                self._help(ticket)

    def _help(self, ticket: Region) -> None:
        rank = self._node.rank
        with _locked(self._node, rank):
            # The leader destroys the ticket only after a failure, or once it has set this flag.
            notes = self._node._regions.open(ticket.number).whole_array()
            if notes[_FILES] == self._files and not notes[_FLAGS + rank]:
                self._read(self._node._regions.open_to_help(int(notes[_NUMBER])), rank)
                notes[_FLAGS + rank] = 1

    def fill(self, region: Region) -> None:
        """Read the rows of a new array that no other rank reads."""
        node, ticket = self._node, self._ticket
        if ticket is None:  # the leader has failed
            for rank in range(node.size):
                self._read(region, rank)
        else:
            notes = ticket.whole_array()
            notes[[_NUMBER, _FILES]] = region.number, self._files
            node._regions.mark_ready(ticket)
            for rank in sorted(range(node.size), key=lambda it: it != node.rank):
                with _locked(node, rank):
                    if not notes[_FLAGS + rank]:
                        self._read(region, rank)
                        notes[_FLAGS + rank] = 1
        self.synchronize()

    def synchronize(self) -> None:
        """Order the reading of all rows before what a caller does next."""
        with _locked(self._node, "end"):
            pass

    def close(self) -> None:
        """Remove the leader's ticket."""
        if self._ticket is not None:
            self._ticket.destroy(force=True)
