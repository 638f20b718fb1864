"""The state of a `Node` for leases, heaps, versioned pages and data objects, which load on first use."""

import functools
import os
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from dsm.base.limits import STORE_TIMEOUT_S
from dsm.services.protocol.heaps.properties import heap_options
from dsm.services.store.objects.calls import ObjectCalls
from dsm.services.store.objects.data_object import whole_object
from dsm.services.store.objects.session import object_at
from dsm.services.store.pages.blocking import PageCalls
from dsm.services.store.session import StoreClient
from dsm.services.worker.heaps import numpy_memory
from dsm.services.worker.heaps.heap import Heap, HeapTable
from dsm.services.worker.heaps.memory import HeapContext
from dsm.services.worker.leases.held import HeldLeases
from dsm.services.worker.leases.servers import LocalLeaseServers
from dsm.services.worker.store.connection import dial_store
from dsm.services.worker.store.object_heaps import ObjectHeaps
from dsm.worker.arrays.paging import PinTable
from dsm.worker.arrays.reference import LeaseRef
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.runtime.attachment import Attachment


class StoreCalls(PageCalls, ObjectCalls):
    """The methods that `Node` shares with remote clients."""


class NodeServices:
    """The tables of the services.  Creating them starts no thread and opens no connection."""

    def __init__(
        self, attachment: Attachment, regions: RegionTable, pins: PinTable, acquire: Callable[[], None],
        release: Callable[[], None],
    ) -> None:  # fmt: skip
        self._cluster = attachment.cluster
        self._new_servers = functools.partial(LocalLeaseServers, attachment, regions, pins, release)
        dial = functools.partial(dial_store, attachment)
        self.store = StoreClient(dial, STORE_TIMEOUT_S, attachment.node_id).used_by(self)
        self.leases = HeldLeases(attachment, regions)
        self.served = self._new_servers()
        self.heaps = HeapTable(HeapContext(attachment, regions, acquire, release))
        self.object_heaps = ObjectHeaps(attachment, regions, self.heaps, pins)

    def open_heap(self, name: str, given: Mapping[str, Any]) -> Heap:
        """Create or open a heap.  The environment provides the options that are not `given`."""
        return self.heaps.open(*heap_options(name, given, os.environ))

    # -- for references to arrays ------------------------------------------------------------------------

    def lease_in(self, region: int, write: bool) -> LeaseRef | None:
        """Return a reference to the lease in a region, if it has one.  Prefer the key that `write` needs."""
        held = self.leases.find(region)
        if held is None:
            return None
        key = (held.write_key or held.read_key) if write else (held.read_key or held.write_key)
        assert key is not None
        return LeaseRef(self._cluster, uuid.UUID(held.lease), key)

    object_at = staticmethod(object_at)
    whole_object = staticmethod(whole_object)

    # -- the end of the node -----------------------------------------------------------------------------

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
