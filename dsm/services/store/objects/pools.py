"""`ObjectPool`, a named allocator for data objects."""

import os
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from dsm.base.arguments import check_name
from dsm.base.public import public
from dsm.errors import UsageError
from dsm.protocol.wire.monitoring.status import ObjectPoolInfo
from dsm.services.protocol.heaps.properties import heap_options
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store import objects as wire
from dsm.services.store.objects.runner import ObjectRunner, operation

DEFAULT_POOL = "default"
_OPTIONS: Any = ("kind", "manager", "min_system_alloc", "max_bytes", "page_size")


def required_name(name: str, what: str) -> str:
    """Like `check_name`, but reject None."""
    if check_name(name, what) is None:
        raise UsageError(f"name of {what} is None. Pass a string")
    return name


class RegistrationFunctions(NamedTuple):
    """The arguments of `Node.pool` with the same names."""

    register: Callable[[Any], Any]
    deregister: Callable[[Any], object]


@public
class Registration(NamedTuple):
    """Where a device finds the data of an object; see `DataObject.registration`."""

    #: The value that the pool's `register` function has returned for the memory around the object.
    handle: Any
    #: The distance of the data from the start of that memory, in bytes.
    offset: int
    #: The address and size of the data.
    address: int
    nbytes: int


@public
class ObjectPool:
    """A named allocator for data objects; see `Node.pool`.  With an asyncio client, await its methods."""

    def __init__(self, runner: ObjectRunner, name: str, number: int) -> None:
        self._runner = runner
        self._number = number
        self.name = name

    def __repr__(self) -> str:
        return f"<dsm.ObjectPool {self.name!r}>"

    @property
    def heap(self) -> Any:
        """The underlying `Heap`, which provides `options`, `statistics` and `trim`.  For workers only."""
        if self._runner._object_heaps is None:
            raise UsageError("a remote client cannot open the heap of a pool. Use info() and check()")
        return self._runner._object_heaps.heap(self._number)

    @operation
    def info(self) -> Steps[ObjectPoolInfo]:
        """Return usage statistics.  Raise `ClosedError` if the pool is closed and empty."""
        usage = msgspec.convert((yield wire.DescribePool(self._number)), ObjectPoolInfo)
        if cluster := self._runner._object_heaps:
            usage.registrations, usage.registered_bytes = cluster.registrations.totals(self._number)
        return usage

    @operation
    def check(self) -> Steps[None]:
        """Verify the allocator on every node, like `Heap.check`."""
        if self._runner._object_heaps is None:
            yield wire.CheckPool(self._number, self._runner._object_session().timeout)
        else:
            yield wire.DescribePool(self._number)
            self.heap.check()

    @operation
    def close(self) -> Steps[int]:
        """Close the pool for all processes, and return the number of objects that are still alive.

        These objects stay valid.  The pool's memory returns to the system when the last one is freed.
        This process first ends its registrations of the pool.
        """
        if cluster := self._runner._object_heaps:
            cluster.registrations.close_pool(self._number)
        return int((yield wire.ClosePool(self._number)))


def open_pool(runner: ObjectRunner, name: str, **given: Any) -> Steps[ObjectPool]:
    """Open or start a pool."""
    options, chosen = heap_options(required_name(name, "the pool"), given, os.environ)
    values = {key: getattr(options, key) for key in _OPTIONS}
    return ObjectPool(runner, name, (yield wire.OpenPool(name, values, list(chosen))))
