"""Controls which pages the workers of this node may access, through tables that they share with the manager.

To grant access, the manager raises the wanted level of a page in the region's `Tables`; workers map the page
when they fault on it.  To revoke access, it lowers the level and waits until every worker that may have
mapped the page has acknowledged the command or exited.
"""

from collections import deque
from collections.abc import Callable

from dsm._native import ControlBlock, Tables
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Runs


class WorkerAccess:
    """Controls the access of this node's workers to the pages of all regions.

    Parameters
    ----------
    control_block
        The node's control block.
    lowered
        Called with the token of each revocation when it is complete.
    """

    def __init__(self, control_block: ControlBlock, lowered: Callable[[int], None]) -> None:
        self._control_block = control_block
        self._lowered = lowered
        #: Wanted and applied tables by region.
        self.tables: dict[int, Tables] = {}
        #: Worker -> the regions that it has mapped.
        self._mapped: dict[int, set[int]] = {}
        #: Token of a revocation -> how many workers have yet to acknowledge it.
        self._missing: dict[int, int] = {}
        #: Worker -> (sequence, token) of the commands that it has yet to acknowledge, oldest first.
        self._commanded: dict[int, deque[tuple[int, int]]] = {}

    # -- regions -----------------------------------------------------------------------------------------

    def add_region(self, frames: Frames) -> None:
        """Set up the wanted and applied tables of a region."""
        region = frames.region
        self.tables[region.region] = Tables(
            self._control_block, region.region, region.pages, frames.wanted_fd, frames.live
        )

    def drop_region(self, region: int) -> None:
        """Close a region's wanted and applied tables.  Access must already have been revoked."""
        tables = self.tables.pop(region, None)
        if tables is not None:
            tables.close()
        for regions in self._mapped.values():
            regions.discard(region)

    def count_moved(self, region: int, nbytes: int, is_requested: bool = True) -> None:
        """Count a region's traffic for profiles, unless the region was dropped."""
        if tables := self.tables.get(region):
            tables.count_moved(nbytes, is_requested)

    def map_region(self, region: int, worker: int, applied_fd: int) -> None:
        """Attach the applied table of a worker that is about to map a region."""
        self.tables[region].add(worker, applied_fd)
        self._mapped.setdefault(worker, set()).add(region)

    def is_mapped(self, region: int, worker: int) -> bool:
        """Return whether a worker has mapped a region."""
        return region in self._mapped.get(worker, ())

    def unmap_region(self, region: int, worker: int) -> None:
        """Detach a worker's applied table, if it has one, when the worker closes a region."""
        regions = self._mapped.get(worker)
        if regions is not None and region in regions:
            regions.remove(region)
            self.tables[region].remove(worker)

    def remove_worker(self, worker: int) -> None:
        """Forget a worker that has exited.  Its pending revocations count as acknowledged."""
        for region in self._mapped.pop(worker, ()):
            self.tables[region].remove(worker)
        for _, token in self._commanded.pop(worker, ()):
            self._acknowledge(token)

    # -- revocations -------------------------------------------------------------------------------------

    def lower(self, region: int, page: int, count: int, level: int, token: int) -> None:
        """Lower the access to `level`, then call `lowered(token)`, possibly before this method returns."""
        self._await(self.tables[region].lower(page, count, level), token)

    def lower_runs(self, region: int, runs: Runs, level: int, token: int) -> None:
        """Lower the access to several runs of pages to `level`, then call `lowered(token)` once."""
        self._await(self.tables[region].lower_runs(runs, level), token)

    def unmap(self, region: int, runs: Runs, token: int) -> None:
        """Revoke all access to runs of pages in closed sections, then call `lowered(token)`."""
        self._await(self.tables[region].unmap(runs), token)

    def _await(self, commands: list[tuple[int, int]], token: int) -> None:
        if not commands:
            self._lowered(token)
        for worker, sequence in commands:
            self.await_command(token, worker, sequence)

    def await_command(self, token: int, worker: int, sequence: int) -> None:
        """Let a revocation wait for one more command."""
        self._missing[token] = self._missing.get(token, 0) + 1
        self._commanded.setdefault(worker, deque()).append((sequence, token))

    def acknowledged(self, worker: int, sequence: int) -> None:
        """Record that a worker has carried out the commands up to `sequence`."""
        commands = self._commanded.get(worker)
        while commands and commands[0][0] <= sequence:
            self._acknowledge(commands.popleft()[1])

    def _acknowledge(self, token: int) -> None:
        missing = self._missing[token] - 1
        if missing:
            self._missing[token] = missing
        else:
            del self._missing[token]
            self._lowered(token)

    @property
    def is_revoking(self) -> bool:
        """True while a revocation is waiting for a worker."""
        return bool(self._missing)

    def revoking(self) -> dict[int, tuple[int, ...]]:
        """Map the token of each pending revocation to the workers that have yet to acknowledge it."""
        found: dict[int, tuple[int, ...]] = {}
        for worker, commands in self._commanded.items():
            for _, token in commands:
                found[token] = (*found.get(token, ()), worker)
        return found
