"""Distributed shared memory for Python: numpy arrays that processes on many hosts can read and write.

Start with `attach`, which returns a `Node`; everything else is a method of that node::

    node = dsm.attach()
    a = node.array("grid", (4096, 4096), "f8")   # the same memory in every worker of the job

``import dsm`` loads only the errors.  Numpy and the C code are loaded the first time another name is used.
"""

from __future__ import annotations

import gc
import importlib
import sys
from typing import TYPE_CHECKING, Any

from dsm.base import version
from dsm.base.public import MovedModules
from dsm.errors import (
    AddressRangeError,
    AuthenticationError,
    BrokenBarrierError,
    ClosedError,
    ConflictError,
    DSMError,
    FullError,
    HeapCorruptionError,
    InternalError,
    LeaseExpiredError,
    LimitError,
    NodeLostError,
    NotOwnerError,
    NotPermittedError,
    OwnerDiedError,
    PageLostError,
    PageTimeoutError,
    PeerError,
    TooLargeError,
    UnknownLeaseError,
    UnknownNameError,
    UsageError,
    WaitTimeoutError,
    WireError,
)
from dsm.system import backports
from dsm.system.processes import fork_hooks

sys.meta_path.append(MovedModules())
backports.install()
fork_hooks.install()

if TYPE_CHECKING:
    from dsm.client import (
        AsyncLeaseClient,
        AsyncRemoteLease,
        LeaseClient,
        RemoteLease,
        connect,
        connect_async,
    )
    from dsm.protocol.wire.monitoring.status import ObjectPoolInfo, ObjectTypeInfo
    from dsm.server import Server
    from dsm.store.objects.data_object import DataObject, ObjectDifference
    from dsm.store.objects.handles import ObjectHandle
    from dsm.store.objects.pools import ObjectPool
    from dsm.store.pages.asynchronous import AsyncPageLock, AsyncTransaction, AsyncVersionedPages
    from dsm.store.pages.blocking import PageLock, Transaction, VersionedPages
    from dsm.store.pages.steps import TableInfo
    from dsm.worker.arrays.info import ArrayInfo
    from dsm.worker.arrays.paging import Pin
    from dsm.worker.arrays.reference import ArrayRef, ref
    from dsm.worker.arrays.regions import Region
    from dsm.worker.attach import attach
    from dsm.worker.heaps.block import Block, BlockRef
    from dsm.worker.heaps.heap import Heap
    from dsm.worker.heaps.statistics import HeapStatistics, PoolStatistics
    from dsm.worker.leases.lease import Lease, LeaseInfo, LeaseRef
    from dsm.worker.node import Node
    from dsm.worker.statistics import Statistics
    from dsm.worker.synchronization import Atomic, Condition, Event, Lock, RWLock, Semaphore

__version__ = version.RELEASE

_HOMES = {
    "AsyncLeaseClient": "dsm.client",
    "AsyncRemoteLease": "dsm.client",
    "LeaseClient": "dsm.client",
    "RemoteLease": "dsm.client",
    "connect": "dsm.client",
    "connect_async": "dsm.client",
    "PageLock": "dsm.store.pages.blocking",
    "Transaction": "dsm.store.pages.blocking",
    "VersionedPages": "dsm.store.pages.blocking",
    "AsyncPageLock": "dsm.store.pages.asynchronous",
    "AsyncTransaction": "dsm.store.pages.asynchronous",
    "AsyncVersionedPages": "dsm.store.pages.asynchronous",
    "TableInfo": "dsm.store.pages.steps",
    "DataObject": "dsm.store.objects.data_object",
    "ObjectDifference": "dsm.store.objects.data_object",
    "ObjectHandle": "dsm.store.objects.handles",
    "ObjectPool": "dsm.store.objects.pools",
    "ObjectPoolInfo": "dsm.protocol.wire.monitoring.status",
    "ObjectTypeInfo": "dsm.protocol.wire.monitoring.status",
    "Server": "dsm.server",
    "attach": "dsm.worker.attach",
    "ArrayInfo": "dsm.worker.arrays.info",
    "Lease": "dsm.worker.leases.lease",
    "LeaseInfo": "dsm.worker.leases.lease",
    "LeaseRef": "dsm.worker.leases.lease",
    "Block": "dsm.worker.heaps.block",
    "BlockRef": "dsm.worker.heaps.block",
    "Heap": "dsm.worker.heaps.heap",
    "HeapStatistics": "dsm.worker.heaps.statistics",
    "PoolStatistics": "dsm.worker.heaps.statistics",
    "Node": "dsm.worker.node",
    "Pin": "dsm.worker.arrays.paging",
    "ArrayRef": "dsm.worker.arrays.reference",
    "ref": "dsm.worker.arrays.reference",
    "Region": "dsm.worker.arrays.regions",
    "Statistics": "dsm.worker.statistics",
    "Atomic": "dsm.worker.synchronization",
    "Condition": "dsm.worker.synchronization",
    "Event": "dsm.worker.synchronization",
    "Lock": "dsm.worker.synchronization",
    "RWLock": "dsm.worker.synchronization",
    "Semaphore": "dsm.worker.synchronization",
}

__all__ = [
    "AddressRangeError",
    "ArrayInfo",
    "ArrayRef",
    "AsyncLeaseClient",
    "AsyncPageLock",
    "AsyncRemoteLease",
    "AsyncTransaction",
    "AsyncVersionedPages",
    "Atomic",
    "AuthenticationError",
    "Block",
    "BlockRef",
    "BrokenBarrierError",
    "ClosedError",
    "Condition",
    "ConflictError",
    "DSMError",
    "DataObject",
    "Event",
    "FullError",
    "Heap",
    "HeapCorruptionError",
    "HeapStatistics",
    "InternalError",
    "Lease",
    "LeaseClient",
    "LeaseExpiredError",
    "LeaseInfo",
    "LeaseRef",
    "LimitError",
    "Lock",
    "Node",
    "NodeLostError",
    "NotOwnerError",
    "NotPermittedError",
    "ObjectDifference",
    "ObjectHandle",
    "ObjectPool",
    "ObjectPoolInfo",
    "ObjectTypeInfo",
    "OwnerDiedError",
    "PageLock",
    "PageLostError",
    "PageTimeoutError",
    "PeerError",
    "Pin",
    "PoolStatistics",
    "RWLock",
    "Region",
    "RemoteLease",
    "Semaphore",
    "Server",
    "Statistics",
    "TableInfo",
    "TooLargeError",
    "Transaction",
    "UnknownLeaseError",
    "UnknownNameError",
    "UsageError",
    "VersionedPages",
    "WaitTimeoutError",
    "WireError",
    "__version__",
    "attach",
    "connect",
    "connect_async",
    "ref",
]


def __getattr__(name: str) -> Any:
    """Import the module that defines a public name the first time the name is used (PEP 562)."""
    if name in ("dask", "ray"):  # not in __all__, because they need extras
        return importlib.import_module(f"dsm.{name}")
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'dsm' has no attribute {name!r}")
    if "attach" in globals() and home.startswith(
        "dsm.worker."
    ):  # a signal handler may use the node meanwhile
        from dsm.worker.runtime.deferred import load

        load(home)
    collects = gc.isenabled()
    try:
        gc.disable()  # imports leave almost no garbage, but would trigger many collections
        value = globals()[name] = getattr(importlib.import_module(home), name)
        if collects and name == "attach" and not gc.get_freeze_count():
            gc.freeze()  # together, these move the new objects to the oldest generation without a scan
            gc.unfreeze()
    finally:
        if collects:
            gc.enable()
    return value


def __dir__() -> list[str]:
    """Return the public names."""
    return sorted(__all__)
