"""The methods of nodes and clients that create, publish and find data objects."""

from __future__ import annotations

import fnmatch
import inspect
import os
import re
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

import msgspec

from dsm.base.arguments import check_timeout
from dsm.base.limits import OBJECT_BATCH
from dsm.base.parsers import is_on
from dsm.base.units import Duration, bytes_of
from dsm.errors import UsageError
from dsm.protocol.wire.monitoring.status import ObjectTypeInfo
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store import objects as wire
from dsm.services.store.objects.files import ObjectFile
from dsm.services.store.objects.handles import ObjectHandle
from dsm.services.store.objects.memory import byte_view
from dsm.services.store.objects.pools import (
    DEFAULT_POOL,
    ObjectPool,
    RegistrationFunctions,
    open_pool,
    required_name,
)
from dsm.services.store.objects.runner import operation
from dsm.services.store.objects.scheduler import settle
from dsm.services.store.objects.session import ObjectReference
from dsm.services.store.objects.transfers import TransferCalls
from dsm.system.callbacks import Callback, check_callback
from dsm.system.log import logger

if TYPE_CHECKING:
    from dsm.services.store.objects.data_object import DataObject


def _check_plain_function(callback: object) -> None:
    check_callback(callback)
    if inspect.iscoroutinefunction(callback):
        raise UsageError(
            "cannot use an async function here: it would never be awaited. Pass a plain function"
        )


class CommonObjectCalls[F](TransferCalls[F]):
    """The data object methods that nodes, blocking clients and asyncio clients share."""

    @operation
    def new_object(
        self, shape: Any, dtype: Any = "f8", *, meta: Any = None, tag: str = "",
        pool: ObjectPool | str = DEFAULT_POOL, meta_size: int | str | None = None,
        capacity: int | str | None = None,
    ) -> Steps[DataObject]:  # fmt: skip
        """Create a data object whose data is an array of zeros.

        Parameters
        ----------
        shape, dtype
            As in `Node.array`.
        meta
            Bytes, or a value that JSON can store; at most 65535 bytes.
        tag
            The name of the object's type; see `register_type`.
        pool
            A pool, or the name of one, which is started if necessary.
        meta_size, capacity
            Bytes to reserve for the metadata, and for metadata and data together.  By default, no spare room
            is reserved.

        Raises
        ------
        FullError, TooLargeError
            The pool is currently full, or the object is too large ever to fit.
        ClosedError
            `pool` was closed.
        """
        from dsm.services.store.objects.data_object import ObjectPlan, encode_meta
        from dsm.services.store.objects.fields import array_schema

        room = None if capacity is None else bytes_of(capacity, "capacity")
        plan = ObjectPlan(tag, *encode_meta(meta, meta_size), *array_schema(shape, dtype), room)
        return (yield from plan.allocate(self, pool))

    @operation
    def pack_object(
        self, fields: Mapping[str, Any], *, meta: Any = None, tag: str = "",
        pool: ObjectPool | str = DEFAULT_POOL, meta_size: int | str | None = None,
    ) -> Steps[DataObject]:  # fmt: skip
        """Copy named arrays, numbers, bytes, strings, lists of strings and Arrow tables into a new object.

        ``obj[name]`` returns a field.  The other arguments are the same as for `new_object`.
        """
        from dsm.services.store.objects.data_object import ObjectPlan, encode_meta
        from dsm.services.store.objects.fields import pack

        schema, size, parts = pack(fields)
        obj = yield from ObjectPlan(tag, *encode_meta(meta, meta_size), schema, size).allocate(self, pool)
        for offset, part in parts:
            obj._fill(offset, part)
        return obj

    @operation
    def wrap_object(
        self, array: Any, cleanup: Callback | None = None, *, meta: Any = None, tag: str = "",
        meta_size: int | str | None = None, pool: ObjectPool | str | None = None,
    ) -> Steps[DataObject]:  # fmt: skip
        """Wrap existing memory in a data object, without copying.  The object cannot outlive this process.

        Parameters
        ----------
        array
            A C-contiguous array or buffer.
        cleanup
            Called once with `array`, in a background thread, after the last reference in any process is gone.
        meta, tag, meta_size
            As in `new_object`.
        pool
            A pool with `register` and `deregister`.  The array stays registered until just before `cleanup`.
        """
        import numpy as np

        from dsm.services.store.objects.data_object import ObjectPlan, encode_meta
        from dsm.services.store.objects.fields import array_schema

        if cleanup is not None:
            _check_plain_function(cleanup)
        data = byte_view(array, "the array")
        typed = array if isinstance(array, np.ndarray) else np.asarray(memoryview(array))
        plan = ObjectPlan(tag, *encode_meta(meta, meta_size), *array_schema(typed.shape, typed.dtype))
        return (yield from plan.adopt(self, data, cleanup, array, pool))

    @operation
    def load_object(
        self, path: str | os.PathLike[str], *, pool: ObjectPool | str = DEFAULT_POOL
    ) -> Steps[DataObject]:
        """Load an object that `DataObject.save` wrote.  Raise `UsageError` if the file is damaged."""
        from dsm.services.store.objects.data_object import ObjectPlan

        with open(os.path.expanduser(path), "rb") as stream:
            file = ObjectFile(stream)
            plan = ObjectPlan(file.tag, file.metadata, file.is_json, file.schema, file.data_size)
            obj = yield from plan.allocate(self, pool)
            file.read_data(obj.data)
        return obj

    @operation
    def open_object(self, handle: ObjectHandle | str) -> Steps[DataObject]:
        """Return the whole object that a handle points into.  Raise `ClosedError` if it was freed."""
        from dsm.services.store.objects.data_object import opened

        reference = yield from self._object_session().hold(ObjectHandle.parse(handle).number)
        return (yield from opened(self, reference))

    @operation
    def pool(
        self, name: str = DEFAULT_POOL, *, kind: str | None = None, manager: str | None = None,
        min_system_alloc: int | str | None = None, max_bytes: int | str | None = None,
        page_size: int | str | None = None, register: Callable[[Any], Any] | None = None,
        deregister: Callable[[Any], object] | None = None,
    ) -> Steps[ObjectPool]:  # fmt: skip
        """Start a pool for data objects, or open the running one with that name.

        The options and their defaults are the same as for `Node.heap`.  If the pool is already running, any
        options that you pass must match its settings.

        Parameters
        ----------
        register, deregister
            For workers only: functions that register this process's memory with an RDMA library.
            ``register(memory)`` gets an array of bytes and returns a handle, and ``deregister(handle)`` is
            called once for each handle.  See `DataObject.registration`.
        """
        functions = None
        if register is not None or deregister is not None:
            if self._object_heaps is None:
                raise UsageError("cannot register memory in a remote client: it has copies. Use a worker")
            if register is None or deregister is None:
                raise UsageError("cannot register memory with one function. Pass register and deregister")
            _check_plain_function(register)
            _check_plain_function(deregister)
            functions = RegistrationFunctions(register, deregister)
        pool = yield from open_pool(
            self, name, kind=kind, manager=manager, min_system_alloc=min_system_alloc, max_bytes=max_bytes,
            page_size=page_size,
        )  # fmt: skip
        if self._object_heaps is not None:
            self._object_heaps.heap(pool._number)  # an eager pool gets its memory now
            if functions:
                self._object_heaps.register_with(pool._number, functions)
        return pool

    # -- the name directory ------------------------------------------------------------------------------

    @operation
    def publish(
        self, name: str, obj: DataObject, *, replace: bool = False, remote_writes: bool = True
    ) -> Steps[None]:
        """Publish an object under a name.  The name keeps the object alive until you `drop` it.

        Parameters
        ----------
        name, obj
            The name, and the object that it will refer to.
        replace
            True to take the name from another object.
        remote_writes
            False makes the object read-only for remote clients other than its creator, for the rest of its
            life.  They also cannot drop or replace its names.  Workers are not affected.

        Raises
        ------
        NotPermittedError
            A remote client tried to replace a read-only object, or to protect one that it did not create.
        UsageError
            Another object has that name, and `replace` is false.  Or this process has changed its copy of
            an object that other processes can see, and has not pushed the changes.
        """
        from dsm.services.store.objects.data_object import check_object

        required_name(name, "the object")
        body = check_object(obj)._live()
        if body.unsent:
            yield from body.exchange("put")
        elif body.copy and body.copy.has_changed:
            raise UsageError(  # another upload could overwrite what other processes have stored
                f"cannot publish {name!r}: this process has changed its local copy of the object. Call "
                "obj.push() first"
            )
        body.memory.protect()
        number, proof = body.reference.record.number, self._object_session().proof
        yield wire.PublishObject(name, number, is_on(replace), is_on(remote_writes), proof)

    @operation
    def need(self, name: str, timeout: Duration | None = None) -> Steps[DataObject]:
        """Wait until a name is published, and return its object.

        Raises
        ------
        WaitTimeoutError
            The name was not published within `timeout` seconds.  None means no limit.
        """
        from dsm.services.store.objects.data_object import opened

        reference = ObjectReference(self._object_session())
        request = wire.NeedObject(reference.token, required_name(name, "the object"), check_timeout(timeout))
        return (yield from opened(self, reference.granted((yield request))))

    @operation
    def drop(self, name: str) -> Steps[bool]:
        """Remove a published name; return whether it existed.  References to the object stay valid.

        Raises
        ------
        NotPermittedError
            The object is read-only for this remote client; see `publish`.
        """
        return bool((yield wire.DropName(required_name(name, "the object"), self._object_session().proof)))

    @operation
    def names(self, pattern: str = "*") -> Steps[list[str]]:
        """Return the published names that match a glob pattern (``*``, ``?``, ``[abc]``), sorted."""
        prefix = re.split(r"[*?\[]", required_name(pattern, "the pattern"))[0]
        found: list[str] = []
        while True:
            batch = yield wire.ListNames(prefix, found[-1] if found else "")
            found += batch
            if len(batch) < OBJECT_BATCH:
                return fnmatch.filter(found, pattern)

    # -- type tags ---------------------------------------------------------------------------------------

    @operation
    def register_type(self, tag: str, printer: Callable[[DataObject], str] | None = None) -> Steps[None]:
        """Register a type tag in the cluster.  In this process, `DataObject.dump` then calls `printer`."""
        from dsm.services.store.objects.data_object import printers

        if printer is not None:
            _check_plain_function(printer)
        yield wire.RegisterTag(required_name(tag, "the type"), True)
        printers[tag] = printer

    @operation
    def unregister_type(self, tag: str) -> Steps[None]:
        """Undo `register_type`.  Objects keep their tag."""
        from dsm.services.store.objects.data_object import printers

        yield wire.RegisterTag(required_name(tag, "the type"), False)
        printers.pop(tag, None)

    @operation
    def types(self) -> Steps[dict[str, ObjectTypeInfo]]:
        """Return usage statistics for each tag that is registered or in use."""
        return {each.tag: each for each in msgspec.convert((yield wire.ListTags()), list[ObjectTypeInfo])}


class ObjectCalls(CommonObjectCalls[Future[Any]]):
    """The data object methods of nodes and blocking clients."""

    def want(self, name: str, callback: Callback) -> Future[Any]:
        """Call ``callback(obj)`` once, in a background thread, as soon as a name is published.

        Returns
        -------
        concurrent.futures.Future
            Receives the callback's result or exception.  Cancel it to stop waiting.
        """
        from dsm.services.store.objects.data_object import opened

        required_name(name, "the object")
        _check_plain_function(callback)
        session = self._object_session()
        reference = ObjectReference(session)
        token = reference.token
        future: Future[Any] = Future()

        def deliver(record: Any) -> object:
            if record is None:
                raise session.link.failure(ConnectionResetError())
            try:
                return callback(self._run_blocking(opened(self, reference.granted(record))))
            except Exception:  # the program may never look at the future
                logger.exception("the callback for object %r failed", name)
                raise

        session.wanted[token] = lambda record: settle(future, lambda: deliver(record))
        future.add_done_callback(lambda _: session.wanted.pop(token, None))
        try:
            session.ask(wire.WantObject(token, name))
        except BaseException:
            future.cancel()
            raise
        return future
