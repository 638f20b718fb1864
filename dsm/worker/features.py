"""The state of a `Node` for leases, heaps, versioned pages and data objects, which load on first use."""

from __future__ import annotations

import functools
from collections.abc import Callable

from dsm.base.limits import STORE_TIMEOUT_S
from dsm.store.objects.calls import ObjectCalls
from dsm.store.pages.blocking import PageCalls
from dsm.store.session import StoreClient
from dsm.worker.arrays.paging import PinTable
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.heaps import numpy_memory
from dsm.worker.heaps.heap import HeapTable
from dsm.worker.heaps.memory import HeapContext
from dsm.worker.leases.held import HeldLeases
from dsm.worker.leases.servers import LocalLeaseServers
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.store.connection import dial_store
from dsm.worker.store.object_heaps import ObjectHeaps


class StoreCalls(PageCalls, ObjectCalls):
    """The methods that `Node` shares with remote clients."""


class NodeFeatures:
    """The tables of these features.  Creating them starts no thread and opens no connection."""

    def __init__(
        self, attachment: Attachment, regions: RegionTable, pins: PinTable, acquire: Callable[[], None],
        release: Callable[[], None],
    ) -> None:  # fmt: skip
        self._new_servers = functools.partial(LocalLeaseServers, attachment, regions, pins, release)
        dial = functools.partial(dial_store, attachment)
        self.store = StoreClient(dial, STORE_TIMEOUT_S, attachment.node_id).used_by(self)
        self.leases = HeldLeases(attachment, regions)
        self.served = self._new_servers()
        self.heaps = HeapTable(HeapContext(attachment, regions, acquire, release))
        self.object_heaps = ObjectHeaps(attachment, regions, self.heaps, pins)

    def stop(self) -> None:
        """Stop the background work, because the program is ending or the node is about to close."""
        self.object_heaps.registrations.close()
        self.leases.drop_callbacks()
        numpy_memory.stop()

    def close_store(self) -> None:
        """End the session with the store, which then reuses the memory of this process's objects."""
        self.store.close(self)

    def close(self) -> None:
        """Close the heaps and leases after the process has detached."""
        self.heaps.close()
        self.leases.close()

    def renew(self) -> None:
        """Reopen the heaps and leases after a forked child has attached."""
        self.object_heaps.registrations.forget()
        self.heaps.renew()
        self.leases.renew()
        self.served = self._new_servers()
