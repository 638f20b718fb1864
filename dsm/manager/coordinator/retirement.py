"""Takes a destroyed region through the two steps that free its addresses.

First every node drops the region, after which no worker can access it.  Then every node *vacates* it, which
takes until no process has a view of it.  Both steps can be repeated, so a new coordinator starts over.
"""

from collections.abc import Callable
from functools import partial

from dsm.base.limits import ADDRESS_WAIT_S
from dsm.base.types import RetiredRegion
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.rpc import Announcer
from dsm.protocol.wire.membership import MetaKind
from dsm.system.loop import CallLater


class Retirement:
    """The coordinator's side of freeing addresses."""

    def __init__(self, store: MetadataStore, announcer: Announcer, call_later: CallLater) -> None:
        self._store = store
        self._announcer = announcer
        self._call_later = call_later
        #: The callbacks of `when_room`, each with the size that it needs.
        self._waiters: dict[Callable[[], None], int] = {}

    def begin(self, region: RetiredRegion, dropped: Callable[[], None]) -> None:
        """Retire a region, and call `dropped` after the first step."""

        def vacate() -> None:
            dropped()
            self._announcer.announce(MetaKind.VACATE, partial(self._free, region), number=region.region)

        if region.arena:
            self._announcer.announce(MetaKind.PACKED_DROP, vacate, region)
        else:
            self._announcer.announce(MetaKind.REGION_DROP, vacate, number=region.region)

    def when_room(self, size: int, then: Callable[[], None]) -> None:
        """Call `then` once a region of `size` bytes fits, nothing is left to free, or the wait times out."""
        if self._store.regions.awaits_addresses(size):
            self._waiters[then] = size
            self._call_later(ADDRESS_WAIT_S, partial(self._wake, then))
        else:
            then()

    def _free(self, region: RetiredRegion) -> None:
        self._store.regions.free_region(region)
        for then, size in list(self._waiters.items()):
            if not self._store.regions.awaits_addresses(size):
                self._wake(then)

    def _wake(self, then: Callable[[], None]) -> None:
        if self._waiters.pop(then, None) is not None:
            then()
