"""The parts of an engine and of a region that all roles of the protocol use.

`EngineBase` contains the clock, the effects and the numbering of requests.  `RegionBase`
contains a region's page table, placement, pins and read-ahead.  `Engine` and the regions of the consistency
models extend these classes, so a role can import this module without creating an import cycle.
"""

import abc
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from dsm.base.fast_paths import FastPath, Obstacle, obstacles_of, paths_off
from dsm.base.limits import BULK_WINDOW_BYTES
from dsm.base.types import RegionInfo
from dsm.errors import InternalError
from dsm.protocol.coherence.messages import Effect, Message, Send
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, Rows, rows_of
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import PageTable
from dsm.protocol.coherence.prefetch.read_ahead import ReadAhead
from dsm.protocol.coherence.steps import Steps

#: Kind of a message -> the method that handles it.
type Handlers = dict[int, Callable[[Message], None]]


class NodeQueries(NamedTuple):
    """The questions that an engine asks its driver.  The defaults suit a node without replicas or workers."""

    #: Returns the node that serves a company.
    leader: Callable[[int], int] = lambda company: company
    #: Returns whether a company has lost all its copies.
    is_lost: Callable[[int], bool] = lambda company: False
    #: Returns the total time that a worker has spent in faults.
    fault_ns: Callable[[int], int] = lambda worker: 0


class EngineBase(abc.ABC):
    """The state of one node that all its regions share.

    Parameters
    ----------
    node
        This node's number, below `MAX_NODES`.
    queries, sync_count
        Provided by the driver.
    """

    def __init__(self, node: int, queries: NodeQueries, sync_count: memoryview) -> None:
        self.node = node
        self.steps = Steps(node)
        #: One number, which increases whenever a worker of this node synchronizes.
        self.sync_count = sync_count
        #: The members of the current epoch, including this node.
        self.nodes: tuple[int, ...] = ()
        #: Nodes that were declared dead.
        self.dead: set[int] = set()
        self.leader, self.is_lost, self.fault_ns = queries
        #: ``has_room(region, page, count, write)`` reserves memory for read-ahead, or returns False.
        self.has_room: Callable[[int, int, int, bool], bool] = lambda region, page, count, write: True
        #: Returns whether a region's frames count toward this node's memory limit.
        self.is_gated: Callable[[int], bool] = lambda region: False
        #: Effects that the driver must perform, oldest first.  Regions refer to the same list.
        self.effects: list[Effect] = []
        #: Token of a `LowerRuns` -> its region.
        self._lowering: dict[int, RegionBase] = {}
        #: Numbers of the regions that may have pins, or waits that Python keeps track of.
        self.awaited: set[int] = set()
        #: (region, page) -> the node that holds up an overdue page, as its directory node has reported.
        self.blockers: dict[tuple[int, int], int] = {}
        #: True if every writable page of a `release` region needs a twin, for the race check.
        self.checks_races = False

    @property
    def now(self) -> int:
        """The driver's clock in nanoseconds, as of the last event."""
        return int(self.steps.native.now)

    @now.setter
    def now(self, now: int) -> None:
        self.steps.native.now = now

    @property
    def ages(self) -> int:
        """Number of calls to `Engine.age`."""
        return int(self.steps.native.ages)

    def next_request(self) -> int:
        """Return a request number that is not in use."""
        native = self.steps.native
        native.last_request = (native.last_request + 1) & 0xFFFFFFFF
        return int(native.last_request)

    def next_token(self, region: RegionBase) -> int:
        """Return a token for a `LowerRuns` of `region`."""
        native = self.steps.native
        native.last_token += 1
        self._lowering[native.last_token] = region
        return int(native.last_token)

    @abc.abstractmethod
    def history(self, region: int, page: int) -> str:
        """Return the state of a page and the latest messages about it, for an error report."""


class RegionBase(abc.ABC):
    """One region on one node, without the roles that a consistency model adds.

    Parameters
    ----------
    engine
        The engine that manages the region.
    info
        The region's description from the metadata store.
    placement
        Determines the directory node of each page.
    table
        The page table; by default, one from `make_table`.
    """

    placement: Placement
    #: True if even a pin for reading must request pages for writing.
    pins_for_writing = False
    #: True if write access takes a page away from other nodes.
    has_one_writer = True
    #: True if writes reach other nodes or backups only with a memory release.
    needs_releases = False

    def __init__(
        self, engine: EngineBase, info: RegionInfo, placement: Placement, table: PageTable | None = None
    ) -> None:
        self.engine = engine
        self.effects = engine.effects
        self.node = engine.node
        self.number = info.region
        self.placement = placement
        self.table = table or self.make_table(info.pages)
        size = self.page_size = info.options.page_size
        #: Why fast paths are off on this node, and which ones.
        self.obstacles = obstacles_of(info.options)
        self.paths_off = paths_off(self.obstacles)
        self.read_ahead = ReadAhead(info, self.table, placement.chunk_pages, self.has_one_writer)
        self.read_ahead.native.paths_off = self.paths_off
        #: Maximum number of pages that a prefetch or pin has in flight.
        self.bulk_pages = max(1, BULK_WINDOW_BYTES // size)
        #: Pinned ranges as (page, end, write).
        self.pins: list[tuple[int, int, bool]] = []
        self.handlers: Handlers = {}

    def set_obstacle(self, obstacle: Obstacle, is_present: bool) -> None:
        """Add or remove a reason for which fast paths are off."""
        self.obstacles = self.obstacles | {obstacle} if is_present else self.obstacles - {obstacle}
        self.paths_off = self.read_ahead.native.paths_off = paths_off(self.obstacles)

    @property
    def is_frugal(self) -> bool:
        """True if a wrong guess of read-ahead could cost memory that the node needs."""
        return FastPath.READ_AHEAD in self.paths_off

    @property
    @abc.abstractmethod
    def dropped_copies(self) -> int:
        """The copies that this node has lost because other nodes wrote to their pages."""

    @property
    def withholds_requests(self) -> bool:
        """True while this node requests no pages.  Afterwards, a subclass must retry all waiting calls."""
        return False

    def may_claim(self, info: RegionInfo) -> bool:
        """Return whether this node may claim untouched pages.  Replicas need every write to fault."""
        return info.members == (self.node,) and info.options.starts_as_zeros and not info.options.replicas

    def make_table(self, pages: int) -> PageTable:
        """Return a new page table."""
        return PageTable(pages)

    def page_records(self) -> list[sparse.Table]:
        """Return the tables that show which pages were touched.  Such a page is not 0 in one of some node."""
        return [self.table.states, self.table.owners]

    def send(self, node: int, message: Message) -> None:
        """Send a message to a role on another node, or on this one."""
        if node == self.node:
            self.engine.steps.post(message)
        else:
            self.effects.append(Send(node, message))

    def pinned(self, pages: npt.NDArray[np.int64], write: bool = False) -> npt.NDArray[np.bool_]:
        """Return whether each of `pages` is pinned or, with `write`, pinned for writing."""
        held = np.zeros(len(pages), np.bool_)
        for low, high, writes in self.pins:
            if writes or not write:
                held |= (pages >= low) & (pages < high)
        return held

    def writable(self, pages: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return whether workers may write to each of `pages`."""
        return np.equal(self.table.states.take(pages), int(State.EXCLUSIVE))

    def unpin(self, page: int, count: int, write: bool) -> None:
        """Release a pin."""
        self.pins.remove((page, page + count, write or self.pins_for_writing))

    @abc.abstractmethod
    def evict(self, page: int, count: int, ticket: int) -> None:
        """Drop the copies in a range that other nodes also have; see `Engine.evict`."""

    @abc.abstractmethod
    def sole_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the runs (page, count) in a range that another node could take over."""

    def error(self, page: int, text: str) -> InternalError:
        """Return the error for an impossible state of a page, with the history of the page."""
        return InternalError(f"{text}\n{self.engine.history(self.number, page)}")

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages, for the page table that users see.

        Each consistency model adds the owner and copyset of the pages whose directory node is this node.
        """
        rows = rows_of(self.table, page, count)
        directories = rows["home"] = self.placement.directories(np.arange(page, page + count))
        if self.engine.dead:
            rows["owner"][np.isin(directories, list(self.engine.dead)) & (rows["level"] == 0)] = LOST_OWNER
        return rows

    def lowered(self, token: int) -> None:  # noqa: B027
        """Continue after every worker has acknowledged a `LowerRuns` of this region."""

    @abc.abstractmethod
    def close(self) -> None:
        """Forget the region, which is being destroyed."""

    @abc.abstractmethod
    def check(self, message: Message, sender: int) -> str | None:
        """Return why a message from another node is invalid; None if it is valid."""

    @abc.abstractmethod
    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if none is known."""

    def culprit(self, page: int) -> int:
        """Return the node to name when a wait for `page` times out; -1 if none is known."""
        return self.engine.blockers.get((self.number, page), self.blocked_by(page))

    @abc.abstractmethod
    def node_lost(self, node: int) -> None:
        """Recover from the death of a node."""

    @abc.abstractmethod
    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
