"""Distributed shared memory for Python: numpy arrays that processes on many hosts can read and write.

Start with `attach`, which returns a `Node`; everything else is a method of that node::

    node = dsm.attach()
    a = node.array("grid", (4096, 4096), "f8")   # the same memory in every worker of the job

The package is divided into layers.  A module imports only from its own layer and those below it:

=====  =========================================================================================
layer  contents
=====  =========================================================================================
5      ``cli``, ``launch``, ``server``, ``bench``, ``testing``: the commands, and tools for tests;
       ``dask``, ``ray``: the plugin and the hook for these engines
4      ``worker``: `attach`, `Node`, arrays, locks and references, in the processes of a program;
       ``client``: leases over the network, without a node
3      ``manager``: the process that serves a node;
       ``depotclient``, ``objects``: versioned pages and data objects, for workers and clients
2      ``_native``: the C code that catches page faults, with its Python wrapper
1      ``wire``, ``coherence``, ``sync``, ``memory``, ``depot``: protocols, without I/O
0      ``errors``, ``limits``, ``types``, ``config`` and other modules that all layers use
=====  =========================================================================================

``import dsm`` loads only the errors.  Numpy and the C code are loaded the first time another name is used.
"""

from __future__ import annotations

import gc
import importlib
from typing import TYPE_CHECKING, Any

from dsm import backports, compatibility, forkhooks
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

backports.install()
forkhooks.install()

if TYPE_CHECKING:
    from dsm.client import (
        AsyncLeaseClient,
        AsyncRemoteLease,
        LeaseClient,
        RemoteLease,
        connect,
        connect_async,
    )
    from dsm.depotclient.asyncpages import AsyncPageLock, AsyncTransaction, AsyncVersionedPages
    from dsm.depotclient.pages import PageLock, Transaction, VersionedPages
    from dsm.depotclient.pagesteps import TableInfo
    from dsm.objects.dataobject import DataObject, ObjectDifference
    from dsm.objects.handles import ObjectHandle
    from dsm.objects.pools import ObjectPool
    from dsm.server import Server
    from dsm.wire.status import ObjectPoolInfo, ObjectTypeInfo
    from dsm.worker.arrayinfo import ArrayInfo
    from dsm.worker.attach import attach
    from dsm.worker.block import Block, BlockRef
    from dsm.worker.heap import Heap
    from dsm.worker.heapstatistics import HeapStatistics, PoolStatistics
    from dsm.worker.lease import Lease, LeaseInfo, LeaseRef
    from dsm.worker.node import Node
    from dsm.worker.paging import Pin
    from dsm.worker.reference import ArrayRef, ref
    from dsm.worker.regions import Region
    from dsm.worker.statistics import Statistics
    from dsm.worker.synchronization import Atomic, Condition, Event, Lock, RWLock, Semaphore

__version__ = compatibility.RELEASE

_HOMES = {
    "AsyncLeaseClient": "dsm.client",
    "AsyncRemoteLease": "dsm.client",
    "LeaseClient": "dsm.client",
    "RemoteLease": "dsm.client",
    "connect": "dsm.client",
    "connect_async": "dsm.client",
    "PageLock": "dsm.depotclient.pages",
    "Transaction": "dsm.depotclient.pages",
    "VersionedPages": "dsm.depotclient.pages",
    "AsyncPageLock": "dsm.depotclient.asyncpages",
    "AsyncTransaction": "dsm.depotclient.asyncpages",
    "AsyncVersionedPages": "dsm.depotclient.asyncpages",
    "TableInfo": "dsm.depotclient.pagesteps",
    "DataObject": "dsm.objects.dataobject",
    "ObjectDifference": "dsm.objects.dataobject",
    "ObjectHandle": "dsm.objects.handles",
    "ObjectPool": "dsm.objects.pools",
    "ObjectPoolInfo": "dsm.wire.status",
    "ObjectTypeInfo": "dsm.wire.status",
    "Server": "dsm.server",
    "attach": "dsm.worker.attach",
    "ArrayInfo": "dsm.worker.arrayinfo",
    "Lease": "dsm.worker.lease",
    "LeaseInfo": "dsm.worker.lease",
    "LeaseRef": "dsm.worker.lease",
    "Block": "dsm.worker.block",
    "BlockRef": "dsm.worker.block",
    "Heap": "dsm.worker.heap",
    "HeapStatistics": "dsm.worker.heapstatistics",
    "PoolStatistics": "dsm.worker.heapstatistics",
    "Node": "dsm.worker.node",
    "Pin": "dsm.worker.paging",
    "ArrayRef": "dsm.worker.reference",
    "ref": "dsm.worker.reference",
    "Region": "dsm.worker.regions",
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
        from dsm.worker.deferred import load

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
