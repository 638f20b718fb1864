"""Lets the ranks that load one name at about the same time each read their own rows.

The call is not collective, so no rank may wait for one that has not called it.  The first caller creates a
small *ticket*, and then the array.  The ticket has the array's number, and a flag for each rank's rows.  A
rank reads rows only while it holds their lock and their flag is clear.  The creator reads its own rows, and
then all that are still unread, so it replaces a helper that is late, has failed or was killed.
"""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Iterator

from dsm.base.types import LOAD_PREFIX, RegionOptions
from dsm.errors import ClosedError, OwnerDiedError, UnknownNameError, UsageError
from dsm.worker.arrays import layouts
from dsm.worker.arrays.regions import Region
from dsm.worker.files.job import Job

#: A smaller array takes less time to read than to arrange help for.
_MIN_BYTES = 1 << 20
#: Before the ticket's flags: the number of the array, and a checksum of the creator's files.
_NUMBER, _FILES, _FLAGS = range(3)


def is_worthwhile(node: Job, options: RegionOptions) -> bool:
    """Return whether other ranks can help to fill a new array."""
    if options.name is None or options.writer is not None or options.nbytes < _MIN_BYTES or node._is_serial:
        return False
    try:
        return bool(node.size > 1 and node.rank < node.size)
    except UsageError:  # the size of the job is unknown
        return False


def _checksum(*values: object) -> int:
    return int.from_bytes(hashlib.sha256(ascii(values).encode()).digest()[:7])


class Team:
    """The ranks that load a name.

    Parameters
    ----------
    files
        Describes the files.  A rank whose host has other ones does not help.
    read
        ``read(region, rank)`` stores a rank's rows.
    """

    def __init__(self, node: Job, name: object, files: object, read: Callable[[Region, int], None]) -> None:
        self._node, self._files, self._read = node, _checksum(files), read
        self._name = f"{LOAD_PREFIX}{_checksum(name, node.size):x}"

    @contextlib.contextmanager
    def join(self) -> Iterator[Callable[[Region], None] | None]:
        """Give the first caller a function that fills the array.  A later caller helps, and gets None."""
        options = layouts.array_options(
            self._name, _FLAGS + self._node.size, "i8", consistency="sequential", fill=0, home="first-touch",
            page_size=4096, order="C", max_staleness=None, replicas=None, writer=None,
        )  # fmt: skip
        is_creator = False
        with contextlib.suppress(ClosedError, UnknownNameError):  # the creator has finished, or failed
            ticket, is_creator = self._node._regions.create(options, ready=False)
            if not is_creator:
                self._take(ticket, self._node.rank)
        try:
            yield functools.partial(self._fill, ticket) if is_creator else None
        finally:
            if is_creator:
                with contextlib.suppress(ClosedError, UnknownNameError):
                    ticket.destroy(force=True)

    def _fill(self, ticket: Region, region: Region) -> None:
        node = self._node
        ticket.whole_array()[[_NUMBER, _FILES]] = region.number, self._files
        node._regions.mark_ready(ticket)
        for rank in sorted(range(node.size), key=lambda it: it != node.rank):
            self._take(ticket, rank)

    def _take(self, ticket: Region, rank: int) -> None:
        """Read a rank's rows, unless that is done."""
        regions, lock = self._node._regions, self._node.lock(f"{self._name}.{rank}")
        try:
            lock.acquire()
        except OwnerDiedError:
            lock.consistent()
        try:
            # The creator destroys the ticket only after a failure, or once it has set this flag.
            notes = regions.open(ticket.number).whole_array()
            try:
                region = regions.open_to_help(int(notes[_NUMBER]))
            except UnknownNameError:  # its creator may have died, and left the ticket
                ticket.destroy(force=True)
                raise
            if notes[_FILES] == self._files and not notes[_FLAGS + rank]:
                self._read(region, rank)
                self._node.release()  # the flag must not outlive the rows
                notes[_FLAGS + rank] = 1
        finally:
            lock.release()
