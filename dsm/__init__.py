"""Distributed shared memory for Python: numpy arrays that processes on many hosts can read and write.

A serial program calls `start`, and one that runs on every rank calls `attach`.  Both return a `Node`, and
everything else is a method of that node::

    node = dsm.start()
    a = node.array((4096, 4096), "f8")   # the same memory in every worker of the job
    node.parallel_for(a, lambda rows: a[rows].fill(1))

``import dsm`` loads only the errors, and a hook that notes the constants in functions that numba compiles.
Numpy and the C code are loaded the first time another name is used.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from typing import TYPE_CHECKING, Any

from dsm.base import version
from dsm.base.public import MovedModules
from dsm.errors import AddressRangeError as AddressRangeError
from dsm.errors import AuthenticationError as AuthenticationError
from dsm.errors import BrokenBarrierError as BrokenBarrierError
from dsm.errors import ClosedError as ClosedError
from dsm.errors import ConflictError as ConflictError
from dsm.errors import DSMError as DSMError
from dsm.errors import FullError as FullError
from dsm.errors import HeapCorruptionError as HeapCorruptionError
from dsm.errors import InternalError as InternalError
from dsm.errors import LeaseExpiredError as LeaseExpiredError
from dsm.errors import LimitError as LimitError
from dsm.errors import NodeLostError as NodeLostError
from dsm.errors import NotOwnerError as NotOwnerError
from dsm.errors import NotPermittedError as NotPermittedError
from dsm.errors import OwnerDiedError as OwnerDiedError
from dsm.errors import PageLostError as PageLostError
from dsm.errors import PageTimeoutError as PageTimeoutError
from dsm.errors import PeerError as PeerError
from dsm.errors import TooLargeError as TooLargeError
from dsm.errors import UnknownLeaseError as UnknownLeaseError
from dsm.errors import UnknownNameError as UnknownNameError
from dsm.errors import UsageError as UsageError
from dsm.errors import WaitTimeoutError as WaitTimeoutError
from dsm.errors import WireError as WireError
from dsm.system import backports
from dsm.system.processes import fork_hooks
from dsm.worker.loops.state import frozen

if "t" in sys.abiflags:  # even with PYTHON_GIL=1, such a build has other internals
    raise ImportError(
        "cannot use dsm with a free-threaded Python: dsm relies on the global interpreter lock to raise "
        "page errors and to share state between its threads. Use a standard build of Python"
    )

sys.meta_path.append(MovedModules())
backports.install()
fork_hooks.install()
frozen.install()
if "DSM_RUN_SOCKET" in os.environ:  # a rank of `dsm run`
    from dsm.worker.compat import debugger

    debugger.install()

__version__ = version.RELEASE

#: The folder that has docs/ and examples/: share/ in an installed package, or else the root of the clone.
_DATA_ROOT = os.path.join(__path__[0], "share")
if not os.path.isdir(_DATA_ROOT):
    _DATA_ROOT = os.path.dirname(__path__[0])
_FURTHER_READING = f"Manual:   {_DATA_ROOT}/docs/tutorial.md\nExamples: {_DATA_ROOT}/examples"
__doc__ = f"{__doc__ or ''}\n{_FURTHER_READING}\n"

#: The names that are imported on first use, by module.  Type checkers read the imports below instead.
_LAZY = {
    "dsm.client": [
        "AsyncLeaseClient",
        "AsyncRemoteLease",
        "LeaseClient",
        "RemoteLease",
        "connect",
        "connect_async",
    ],
    "dsm.protocol.wire.monitoring.status": ["ObjectPoolInfo", "ObjectTypeInfo"],
    "dsm.server": ["Server"],
    "dsm.starter": ["start"],
    "dsm.services.store.objects.data_object": ["DataObject", "ObjectDifference"],
    "dsm.services.store.objects.handles": ["ObjectHandle"],
    "dsm.services.store.objects.pools": ["ObjectPool", "Registration"],
    "dsm.services.store.pages.asynchronous": ["AsyncPageLock", "AsyncTransaction", "AsyncVersionedPages"],
    "dsm.services.store.pages.blocking": ["PageLock", "Transaction", "VersionedPages"],
    "dsm.services.store.pages.steps": ["TableInfo"],
    "dsm.worker.arrays.info": ["ArrayInfo"],
    "dsm.worker.arrays.paging": ["Pin"],
    "dsm.worker.arrays.reference": ["ArrayRef", "LeaseRef", "ref"],
    "dsm.worker.arrays.regions": ["Region"],
    "dsm.worker.attach": ["attach"],
    "dsm.services.worker.heaps.block": ["Block", "BlockRef"],
    "dsm.services.worker.heaps.heap": ["Heap"],
    "dsm.services.worker.heaps.statistics": ["HeapStatistics", "PoolStatistics"],
    "dsm.services.worker.leases.lease": ["Lease", "LeaseInfo"],
    "dsm.worker.group": ["Group"],
    "dsm.worker.node": ["Node"],
    "dsm.worker.statistics": ["Statistics"],
    "dsm.worker.synchronization": ["Atomic", "Condition", "Event", "Lock", "RWLock", "Semaphore"],
}
_MODULES = {name: module for module, names in _LAZY.items() for name in names}

if TYPE_CHECKING:
    from dsm.client import AsyncLeaseClient as AsyncLeaseClient
    from dsm.client import AsyncRemoteLease as AsyncRemoteLease
    from dsm.client import LeaseClient as LeaseClient
    from dsm.client import RemoteLease as RemoteLease
    from dsm.client import connect as connect
    from dsm.client import connect_async as connect_async
    from dsm.protocol.wire.monitoring.status import ObjectPoolInfo as ObjectPoolInfo
    from dsm.protocol.wire.monitoring.status import ObjectTypeInfo as ObjectTypeInfo
    from dsm.server import Server as Server
    from dsm.services.store.objects.data_object import DataObject as DataObject
    from dsm.services.store.objects.data_object import ObjectDifference as ObjectDifference
    from dsm.services.store.objects.handles import ObjectHandle as ObjectHandle
    from dsm.services.store.objects.pools import ObjectPool as ObjectPool
    from dsm.services.store.objects.pools import Registration as Registration
    from dsm.services.store.pages.asynchronous import AsyncPageLock as AsyncPageLock
    from dsm.services.store.pages.asynchronous import AsyncTransaction as AsyncTransaction
    from dsm.services.store.pages.asynchronous import AsyncVersionedPages as AsyncVersionedPages
    from dsm.services.store.pages.blocking import PageLock as PageLock
    from dsm.services.store.pages.blocking import Transaction as Transaction
    from dsm.services.store.pages.blocking import VersionedPages as VersionedPages
    from dsm.services.store.pages.steps import TableInfo as TableInfo
    from dsm.services.worker.heaps.block import Block as Block
    from dsm.services.worker.heaps.block import BlockRef as BlockRef
    from dsm.services.worker.heaps.heap import Heap as Heap
    from dsm.services.worker.heaps.statistics import HeapStatistics as HeapStatistics
    from dsm.services.worker.heaps.statistics import PoolStatistics as PoolStatistics
    from dsm.services.worker.leases.lease import Lease as Lease
    from dsm.services.worker.leases.lease import LeaseInfo as LeaseInfo
    from dsm.starter import start as start
    from dsm.worker.arrays.info import ArrayInfo as ArrayInfo
    from dsm.worker.arrays.paging import Pin as Pin
    from dsm.worker.arrays.reference import ArrayRef as ArrayRef
    from dsm.worker.arrays.reference import LeaseRef as LeaseRef
    from dsm.worker.arrays.reference import ref as ref
    from dsm.worker.arrays.regions import Region as Region
    from dsm.worker.attach import attach as attach
    from dsm.worker.group import Group as Group
    from dsm.worker.node import Node as Node
    from dsm.worker.statistics import Statistics as Statistics
    from dsm.worker.synchronization import Atomic as Atomic
    from dsm.worker.synchronization import Condition as Condition
    from dsm.worker.synchronization import Event as Event
    from dsm.worker.synchronization import Lock as Lock
    from dsm.worker.synchronization import RWLock as RWLock
    from dsm.worker.synchronization import Semaphore as Semaphore
else:
    __all__ = sorted(["__version__", *_MODULES, *(name for name in dir() if name.endswith("Error"))])


def __getattr__(name: str) -> Any:
    """Import the module that defines a public name the first time the name is used (PEP 562)."""
    if name in ("dask", "ray"):  # not in __all__, because they need extras
        return importlib.import_module(f"dsm.{name}")
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module 'dsm' has no attribute {name!r}")
    # A signal handler may use the node during the import.
    if "attach" in globals() and module.startswith(("dsm.worker.", "dsm.services.worker.")):
        from dsm.worker.runtime.deferred import load

        load(module)
    collects = gc.isenabled()
    try:
        gc.disable()  # imports leave almost no garbage, but would trigger many collections
        value = globals()[name] = getattr(importlib.import_module(module), name)
        if collects and name == "attach" and not gc.get_freeze_count():
            gc.freeze()  # together, these move the new objects to the oldest generation without a scan
            gc.unfreeze()
    finally:
        if collects:
            gc.enable()
    return value


def __dir__() -> list[str]:
    """Return the public names."""
    return list(globals()["__all__"])
