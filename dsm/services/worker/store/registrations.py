"""Registers the memory of object pools with a program's functions, as RDMA libraries need.

A *registration* covers one region of a pool, or one wrapped buffer.  While it lasts, the manager keeps the
region's frames in place (`dsm.manager.eviction.registered_frames`).  The pages stay coherent and can move, so
a device may use them only inside `Registrations.use`, which pins them.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from dsm.errors import DSMError, LimitError, NotPermittedError, PageLostError, UsageError
from dsm.protocol.wire import control
from dsm.services.protocol.wire.store.objects import ObjectBlock, ObjectRecord
from dsm.services.store.objects.pools import Registration, RegistrationFunctions
from dsm.system.callbacks import Callbacks
from dsm.system.log import logger
from dsm.worker.arrays import paging
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.compat import c_api
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.threads import RequestLock

_Bytes = npt.NDArray[np.uint8]


class _Key(NamedTuple):
    """The number of a region, or of a wrapped object."""

    is_wrapped: bool
    number: int


@dataclass
class _Pool:
    functions: RegistrationFunctions
    is_eager: bool
    #: The number of registrations so far.
    count: int = 0
    #: The registration that is beginning, and a token for each block of `use` in progress.
    users: set[object] = field(default_factory=set)
    #: The memory of each registration, and the result of the program's function.
    active: dict[_Key, tuple[_Bytes, Any]] = field(default_factory=dict)


class Registrations:
    """The registrations of this process.  Pools are known by the numbers of their heaps."""

    def __init__(self, attachment: Attachment, regions: RegionTable, pins: paging.PinTable) -> None:
        self._attachment, self._regions, self._pins = attachment, regions, pins
        self._start()
        regions.on_drop.append(self._dropped)

    def forget(self) -> None:
        """Leave the registrations to the parent after a fork.  Even a handle's destructor could end one."""
        if self._pools:
            c_api.keep(self._pools)
        self._start()

    def _start(self) -> None:
        self._pid = os.getpid()
        #: Guards the tables, and is held while a function of the program runs.
        self._mutex = RequestLock()
        self._pools: dict[int, _Pool] = {}
        #: Wrapped object -> its pool and its data.
        self._wrapped: dict[int, tuple[int, _Bytes]] = {}
        self._background = Callbacks("dsm-deregister")

    # -- beginning ---------------------------------------------------------------------------------------

    def set_functions(self, number: int, functions: RegistrationFunctions, is_eager: bool) -> None:
        """Register the memory of a pool from now on."""
        with self._mutex:
            if self._pools.setdefault(number, _Pool(functions, is_eager)).functions != functions:
                raise UsageError(
                    "cannot change the functions of the pool: this process has already set different ones. "
                    "Omit them, or use another pool"
                )

    def note_mapped(self, block: ObjectBlock) -> None:
        """Register the region of a block if its pool is eager.  A lost page need not belong to the block."""
        pool = self._pools.get(block.heap)
        if pool and pool.is_eager and block.node == self._attachment.node_id:
            if _Key(False, block.region) in pool.active:
                return
            with self._mutex, contextlib.suppress(PageLostError):
                if block.heap in self._pools:
                    self._register_region(pool, block.region)

    def wrap(self, number: int, wrapped: int, data: memoryview) -> None:
        """Add a wrapped object to a pool, until `unwrap`."""
        memory = np.asarray(data) if len(data) else np.zeros(1, np.uint8)  # libraries refuse empty ranges
        if paging.region_of(memory, self._regions):
            raise UsageError(
                "cannot register a shared array: dsm may move its pages. Copy it into an object of the pool"
            )
        with self._mutex:
            pool = self._pool(number)
            if pool.is_eager:
                self._register(pool, _Key(True, wrapped), memory)
            self._wrapped[wrapped] = number, memory

    def _pool(self, number: int | None) -> _Pool:
        if number not in self._pools:
            raise UsageError(
                "cannot register the object: its pool is closed, or has no register function in this "
                "process. Call node.pool(name, register=..., deregister=...), and create the object there"
            )
        return self._pools[number]

    def _register(self, pool: _Pool, key: _Key, memory: _Bytes) -> None:
        if not self._is_registered(pool, key):
            try:
                pool.users.add(key)
                pool.active[key] = memory, pool.functions.register(memory)
                pool.count += 1
            finally:
                pool.users.discard(key)

    def _is_registered(self, pool: _Pool, key: _Key) -> bool:
        if key in pool.users:
            raise UsageError(
                "cannot use the pool's memory while its register function is running. Use another pool in "
                "that function and in signal handlers"
            )
        return key in pool.active

    def _register_region(self, pool: _Pool, number: int) -> None:
        if self._is_registered(pool, key := _Key(False, number)):
            return
        memory = np.asarray(self._regions.get(number) or self._regions.open(number))
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._pins.pin(memory, True))  # the kernel needs access to all pages
            except LimitError as error:
                raise LimitError(
                    f"cannot register {len(memory)} more bytes, which must stay in memory: the node has no "
                    "room. Raise --memory, close other registered pools, or use smaller extents"
                ) from error
            try:
                self._attachment.session.call(control.RegisterFrames(number), control.Done)
                self._register(pool, key, memory)
            finally:
                if key not in pool.active:
                    self._deregister_frames(key)

    # -- using -------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def use(self, record: ObjectRecord, data: _Bytes, write: bool) -> Iterator[Registration]:
        """Let a device access the `data` of an object; see `DataObject.registration`."""
        if write and not data.flags.writeable:
            raise NotPermittedError("cannot let a device write to read-only memory. Pass write=False")
        token, pool = object(), None
        try:
            with self._mutex:
                pool, key = self._registered(record)
                memory, handle = pool.active[key]
                pool.users.add(token)
            offset = data.ctypes.data - memory.ctypes.data if data.size else 0
            with contextlib.nullcontext() if key.is_wrapped else self._pins.pin(data, write):
                yield Registration(handle, offset, memory.ctypes.data + offset, data.size)
        finally:
            if pool:
                pool.users.discard(token)

    def _registered(self, record: ObjectRecord) -> tuple[_Pool, _Key]:
        if (block := record.block) is None:
            number, memory = self._wrapped.get(record.number, (None, np.empty(0, np.uint8)))
            self._register(pool := self._pool(number), key := _Key(True, record.number), memory)
            return pool, key
        if block.node != self._attachment.node_id:
            raise UsageError(
                f"cannot register the object: its memory belongs to node {block.node}. Register it there, or "
                "register a deep_copy()"
            )
        self._register_region(pool := self._pool(block.heap), block.region)
        return pool, _Key(False, block.region)

    def totals(self, number: int) -> tuple[int, int]:
        """Return the number of a pool's registrations so far, and the bytes that are registered now."""
        if pool := self._pools.get(number):
            return pool.count, sum(len(memory) for memory, _ in list(pool.active.values()))
        return 0, 0

    # -- ending ------------------------------------------------------------------------------------------

    def unwrap(self, wrapped: int) -> None:
        """End the registration of a wrapped object that is no longer in use."""
        with self._mutex:
            self._wrapped.pop(wrapped, None)
            self._end_anywhere(_Key(True, wrapped))

    def _dropped(self, region: Region) -> None:
        """This runs in the thread that receives the manager's answers, which must not wait."""
        if self._pools and region.options.heap is not None and os.getpid() == self._pid:
            self._background.call(self._end_anywhere, _Key(False, region.number))

    def close_pool(self, number: int) -> None:
        """End the registrations of a pool."""
        with self._mutex:
            if number in self._pools and self._pools[number].users:
                raise UsageError(
                    "cannot close the pool: a device may be using its memory. Exit every "
                    "`with obj.registration()` block first"
                )
            if pool := self._pools.pop(number, None):
                self._end_all(pool)

    def close(self) -> None:
        """End all registrations, because the program is ending or its node is closing."""
        if self._pools and os.getpid() == self._pid:
            with self._mutex:
                while self._pools:
                    self._end_all(self._pools.popitem()[1])

    def _end_all(self, pool: _Pool) -> None:
        for key in list(pool.active):
            self._end(pool, key)

    def _end_anywhere(self, key: _Key) -> None:
        with self._mutex:
            for pool in list(self._pools.values()):
                self._end(pool, key)

    def _end(self, pool: _Pool, key: _Key) -> None:
        """A failure is only logged, because there may be no caller."""
        if found := pool.active.pop(key, None):
            try:
                pool.functions.deregister(found[1])
            except Exception:
                logger.exception("cannot deregister %d bytes of a pool", len(found[0]))
            finally:
                self._deregister_frames(key)

    def _deregister_frames(self, key: _Key) -> None:
        if not key.is_wrapped:
            with contextlib.suppress(DSMError):  # the node is lost or closed
                self._attachment.session.post(control.DeregisterFrames(key.number))
