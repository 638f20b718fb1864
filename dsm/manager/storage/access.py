"""Controls which pages the workers of this node may access, through tables that they share with the manager.

To grant access, the manager raises the wanted level of a page in the region's `Tables`; workers map the page
when they fault on it.  To revoke access, it lowers the level and waits until every worker that may have
mapped the page has acknowledged the command or exited.
"""

from collections.abc import Callable

from dsm._native import ControlBlock, Tables, ffi, lib
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.steps import elements

#: Acknowledges all commands of a worker.
_LAST_SEQUENCE = (1 << 64) - 1


class WorkerAccess:
    """Controls the access of this node's workers to the pages of all regions.

    Parameters
    ----------
    control_block
        The node's control block.
    lowered
        Called with the token of a revocation when it is complete, unless the fast path completes it.
    """

    def __init__(self, control_block: ControlBlock, lowered: Callable[[int], None]) -> None:
        self._control_block = control_block
        self._lowered = lowered
        #: Wanted and applied tables by region.
        self.tables: dict[int, Tables] = {}
        #: Worker -> the regions that it has mapped.
        self._mapped: dict[int, set[int]] = {}
        #: The `struct dsm_awaited_commands`.  The fast path for pages uses it too.
        self.commands = ffi.gc(ffi.new("struct dsm_awaited_commands *"), lib.dsm_awaited_commands_free)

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
        self.acknowledged(worker, _LAST_SEQUENCE)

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
            lib.dsm_await_command(self.commands, token, worker, sequence)

    def acknowledged(self, worker: int, sequence: int) -> None:
        """Record that a worker has carried out the commands up to `sequence`."""
        while token := lib.dsm_acknowledge(self.commands, worker, sequence):
            self._lowered(token)

    def revoking(self) -> dict[int, tuple[int, ...]]:
        """Map the token of each pending revocation to the workers that have yet to acknowledge it."""
        found: dict[int, tuple[int, ...]] = {}
        for it in elements(self.commands):
            found[it.token] = (*found.get(it.token, ()), it.worker)
        return found
