"""`DataObject`, and the steps that create one.

The sizes of the sections are read from the header on every use, so all processes that share the memory see
the effect of `resize`.
"""

import contextlib
import functools
import json
import mmap
import os
import weakref
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np
from msgspec.structs import replace

from dsm.base.arguments import check_count, short_repr
from dsm.base.limits import (
    MAX_OBJECT_META_BYTES,
    MAX_OBJECT_SCHEMA_BYTES,
    MAX_REGION_BYTES,
    OBJECT_PIECE_BYTES,
)
from dsm.base.parsers import is_on, spelled
from dsm.base.public import public
from dsm.base.units import bytes_of
from dsm.errors import (
    ClosedError,
    LimitError,
    NotPermittedError,
    PageLostError,
    TooLargeError,
    UnknownNameError,
    UsageError,
)
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store import objects as wire
from dsm.services.store.objects import fields
from dsm.services.store.objects.copies import LocalCopy
from dsm.services.store.objects.files import pieces, write_file
from dsm.services.store.objects.handles import ObjectHandle
from dsm.services.store.objects.memory import HEADER, ObjectMemory
from dsm.services.store.objects.pools import DEFAULT_POOL, ObjectPool, Registration, open_pool, required_name
from dsm.services.store.objects.runner import ObjectRunner, operation
from dsm.services.store.objects.scheduler import scheduler
from dsm.services.store.objects.session import ObjectReference
from dsm.services.store.objects.transfers import NOTHING, access
from dsm.system.callbacks import Callback

_SECTIONS = ("header", "metadata", "data")
#: This process's printers, by tag.
printers: dict[str, Callable[[DataObject], str] | None] = {}


@public
class ObjectDifference(NamedTuple):
    """The first difference between two objects."""

    #: ``"header"``, ``"metadata"`` or ``"data"``.
    section: str
    #: The offset of a byte in the section, or the name of a property in the header.
    where: int | str
    ours: Any
    theirs: Any

    def __str__(self) -> str:
        where = f"at byte {self.where}" if isinstance(self.where, int) else f"in {self.where}"
        return f"{self.section} differs {where}: {self.ours!r} != {self.theirs!r}"


class ObjectBody:
    """The reference and the memory that shallow copies share."""

    def __init__(self, runner: ObjectRunner, reference: ObjectReference, new: bool) -> None:
        self.reference = reference
        self.memory = reference.memory or _private_memory(reference.record)
        #: True for a remote client's new object until its first upload.
        self.unsent = new and reference.memory is None
        self.copy = None if reference.memory else LocalCopy(self.memory, reference.record)
        if self.copy:
            runner._local_copies.add(self.copy, self)

    def exchange(self, action: wire.Action) -> Steps[None]:
        """Upload or download a local copy."""
        record = self.reference.record
        sent = self.copy.checksum() if self.copy and action == "put" else None  # a task may store meanwhile
        if self.reference.memory is None:
            for start, stop in ((record.border, record.size), (0, record.border)):
                view = self.memory.view(start, stop - start)
                if view.readonly and action == "get":  # wrapped memory that a forked child inherited
                    continue
                source, target = (view, NOTHING) if action == "put" else (NOTHING, view)
                try:
                    yield from access(self.reference, action, start, source, target)
                except NotPermittedError:
                    if self.copy and action == "put":  # this error reports the lost stores
                        self.copy.note_exchange(sent)
                    raise
        elif action == "put":
            self.memory.protect()
        self.unsent = False
        if self.copy:
            self.copy.note_exchange(sent)


def _private_memory(record: wire.ObjectRecord) -> ObjectMemory:
    size = record.padded_size
    try:
        zeros = bytearray(size) if size < OBJECT_PIECE_BYTES else mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    except OSError as error:
        raise LimitError(
            f"cannot copy {size} bytes into this process: {error.strerror}. Use get() on a smaller window"
        ) from None
    return ObjectMemory(memoryview(zeros)[size - record.size :])


class _ViewAnchor:
    """Keeps an object alive by serving as the numpy base of all its arrays and views."""

    def __init__(self, view: memoryview, body: ObjectBody) -> None:
        self._kept = view, body
        self.__array_interface__ = np.asarray(view).__array_interface__


@public
class DataObject:
    """A header, metadata and data in reference-counted memory; see `Node.new_object`.

    The object lives while any process has a `DataObject`, array or view of it, or while it is published.
    With an asyncio client, await `references`, `deep_copy`, `push` and `pull`.
    """

    def __init__(self, runner: ObjectRunner, body: ObjectBody) -> None:
        self._runner = runner
        self._body: ObjectBody | None = body
        self._record = body.reference.record

    def _live(self) -> ObjectBody:
        body = self._body
        if body is None:
            raise ClosedError("cannot use this object: it was released. Open it again by its name or handle")
        session = body.reference.session
        if (
            session.link.ended
            and body.reference.memory
            and (self._record.block or session.pid != os.getpid())
        ):
            # A forked child needs its own reference.  Wrapped memory becomes its local copy.
            body.reference = self._runner._run_blocking(
                self._runner._object_session().hold(self._record.number)
            )
        return body

    def _range(self, section: str) -> tuple[int, int]:
        if section not in _SECTIONS:
            raise UsageError(f"section is {short_repr(section)}. Pass 'header', 'metadata' or 'data'")
        _, meta, _, data = HEADER.unpack(self._live().memory.view(0, HEADER.size))
        if meta + data > self.capacity:
            raise UsageError("cannot use this object: its header was overwritten. Create it again")
        return ((0, HEADER.size), (HEADER.size, meta), (HEADER.size + meta, data))[_SECTIONS.index(section)]

    def _bytes(self, section: str) -> np.ndarray[Any, Any]:
        body = self._live()
        return np.asarray(_ViewAnchor(body.memory.view(*self._range(section)), body))

    def _write_header(self, meta_size: int, is_json: bool, data_size: int) -> None:
        header = HEADER.pack(zlib.crc32(self.tag.encode()), meta_size, is_json, data_size)
        self._live().memory.view(0, HEADER.size)[:] = header

    @property
    def _is_json(self) -> bool:
        return bool(HEADER.unpack(self.header)[2])

    @functools.cached_property
    def _schema(self) -> fields.ObjectSchema:
        return fields.decode_schema(self._record.schema)

    # -- contents ----------------------------------------------------------------------------------------

    @property
    def tag(self) -> str:
        """The type tag; empty if there is none."""
        return self._record.tag

    @property
    def capacity(self) -> int:
        """The number of bytes that metadata and data can use together."""
        return self._record.size - HEADER.size

    @property
    def is_copy(self) -> bool:
        """Whether this process works on a local copy, which `push` uploads and `pull` refreshes."""
        return self._live().reference.memory is None

    @property
    def header(self) -> memoryview:
        """The header as read-only bytes."""
        return self._bytes("header").data.toreadonly()

    @property
    def metadata(self) -> memoryview:
        """The metadata section as writable bytes."""
        return self._bytes("metadata").data

    @property
    def data(self) -> memoryview:
        """The data section as writable bytes."""
        return self._bytes("data").data

    @property
    def array(self) -> np.ndarray[Any, Any]:
        """The data section as an array."""
        array: np.ndarray[Any, Any] = fields.read(self._schema.array, self._bytes("data"), whole=True)
        return array

    @array.setter
    def array(self, values: Any) -> None:  # `obj.array += 1` assigns
        self.array[...] = values

    @property
    def meta(self) -> Any:
        """A decoded copy of the metadata.  You can assign a new value that fits into the section."""
        data = bytes(self.metadata)
        try:
            return json.loads(data.rstrip(b"\0") or b"null") if self._is_json else data
        except ValueError, RecursionError:
            raise UsageError(
                "the metadata is no longer JSON. Assign to obj.meta, or read the raw bytes from obj.metadata"
            ) from None

    @meta.setter
    def meta(self, value: Any) -> None:
        data, is_json = encode_meta(value, len(self.metadata))
        self.metadata[:] = data
        self._write_header(len(data), is_json, len(self.data))

    @property
    def fields(self) -> tuple[str, ...]:
        """The field names that were passed to `Node.pack_object`.  ``obj[name]`` returns a field's value."""
        return tuple(self._schema.fields)

    def __getitem__(self, name: str) -> Any:
        if not isinstance(name, str) or name not in self._schema.fields:
            raise UnknownNameError(f"no field named {name!r}. The object has {short_repr(self.fields)}")
        return fields.read(self._schema.fields[name], self._bytes("data"))

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name in self._schema.fields

    def __iter__(self) -> Iterator[str]:
        return iter(self.fields)

    def resize(self, meta_size: int | str | None = None, data_size: int | str | None = None) -> None:
        """Change the sizes of the metadata and data sections, without moving any bytes.

        Both sizes are in bytes, and their sum must not exceed `capacity`.  Without `data_size`, the data ends
        where it did before.  Existing views and handles keep their ranges.
        """
        meta, data = len(self.metadata), len(self.data)
        most = min(MAX_OBJECT_META_BYTES, self.capacity)
        border = meta if meta_size is None else _check_size(meta_size, "meta_size", most)
        size = max(0, meta + data - border) if data_size is None else data_size
        if self.fields or (border != meta and self._record.block is None):
            raise UsageError(
                "cannot resize: named fields and wrapped memory cannot move. Create a new object"
            )
        self._write_header(border, self._is_json, _check_size(size, "data_size", self.capacity - border))

    def wipe(self) -> None:
        """Fill the metadata, the data and the spare capacity with zeros."""
        memory, record = self._live().memory, self._record
        for start, stop in ((record.border, record.size), (HEADER.size, record.border)):
            for offset in range(start, stop, OBJECT_PIECE_BYTES):
                memory.access("put", offset, bytes(min(OBJECT_PIECE_BYTES, stop - offset)), NOTHING)

    def checksum(self) -> int:
        """Return the CRC-32 of header, metadata and data."""
        return zlib.crc32(self.data, zlib.crc32(self.metadata, zlib.crc32(self.header)))

    def _properties(self) -> dict[str, Any]:
        return {
            "tag": self.tag, "meta_size": len(self.metadata), "data_size": len(self.data),
            "dtype": self.array.dtype, "shape": self.array.shape, "fields": self._schema.fields,
            "meta_format": "json" if self._is_json else "bytes",
        }  # fmt: skip

    def compare(self, other: DataObject) -> ObjectDifference | None:
        """Return the first difference from another object, or None if their contents are equal."""
        properties = check_object(other)._properties()
        for name, value in self._properties().items():
            if value != properties[name]:
                return ObjectDifference("header", name, value, properties[name])
        for section in _SECTIONS[1:]:
            pairs = zip(pieces(self._bytes(section).data), pieces(other._bytes(section).data), strict=False)
            for index, (ours, theirs) in enumerate(pairs):
                if (unequal := np.not_equal(ours, theirs)).any():
                    at = int(unequal.argmax())
                    return ObjectDifference(section, index * OBJECT_PIECE_BYTES + at, ours[at], theirs[at])
        return None

    def dump(self, limit: int | str = 256) -> str:
        """Format the object with its tag's printer, or else as a hex dump of `limit` bytes per section."""
        if (printer := printers.get(self.tag)) is not None:
            return printer(self)
        lines = []
        for section in _SECTIONS[1:]:
            view = self._bytes(section)
            shown = view[: _check_size(limit, "limit", MAX_REGION_BYTES)].tobytes()
            lines.append(f"{section}: {len(view)} bytes")
            for start in range(0, len(shown), 16):
                row = shown[start : start + 16]
                text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in row)
                lines.append(f"  {start:08x}  {row.hex(' '):47}  {text}")
        return "\n".join(lines)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the object to a file that `Node.load_object` can read."""
        write_file(path, self.tag, self._record.schema, (self.header, self.metadata, self.data))

    # -- sharing -----------------------------------------------------------------------------------------

    def handle(self, section: str = "data") -> ObjectHandle:
        """Return a handle to the ``"data"``, ``"metadata"`` or ``"header"`` section.

        If a remote client created the object and has not published or pushed it yet, this uploads it first.
        """
        if self._live().unsent:
            self._runner._run_blocking(self._live().exchange("put"))
        self._live().memory.protect()
        record = self._record
        region = record.block.region if record.block else None
        return ObjectHandle(record.number, record.node, region, *self._range(spelled(section, _SECTIONS)))

    @contextlib.contextmanager
    def registration(self, write: bool = True) -> Iterator[Registration]:
        """Return a context manager in which a device may access the data.  It yields a `Registration`.

        The block pins the object's pages, so other nodes wait for its end and then see the device's writes.
        All transfers must be complete by then.  The memory stays registered after the block.

        Parameters
        ----------
        write
            Pass False if the device only reads.  Other nodes can then read at the same time.

        Raises
        ------
        UsageError
            This process has passed no functions to the object's pool, or the memory belongs to another node.
        LimitError
            The node cannot keep the memory around the object within its limit.
        """
        data, cluster = self._bytes("data"), self._runner._object_heaps
        if cluster is None or self.is_copy:
            raise UsageError(
                "cannot register the object: this process has only a copy. Register a deep_copy() in a worker"
            )
        with cluster.registrations.use(self._record, data, is_on(write)) as registration:
            yield registration

    def push(self) -> Any:
        """Wait for this process's operations on the object; then, if `is_copy`, upload the whole copy."""
        return self._runner._run_after(scheduler.drained(self._record.number), self._live().exchange("put"))

    def pull(self) -> Any:
        """Wait for this process's operations on the object; then, if `is_copy`, refresh the whole copy."""
        return self._runner._run_after(scheduler.drained(self._record.number), self._pull())

    def _pull(self) -> Steps[None]:
        if not self._live().unsent:
            yield from self._live().exchange("get")

    @operation
    def references(self) -> Steps[int]:
        """Return the number of workers, clients and names that keep the object alive."""
        return int((yield wire.CountReferences(self._record.number)))

    def copy(self) -> DataObject:
        """Return another `DataObject` that shares this one's memory but can be released separately."""
        return DataObject(self._runner, self._live())

    __copy__ = copy

    @operation
    def deep_copy(self, pool: ObjectPool | str | None = None) -> Steps[DataObject]:
        """Return an independent copy of the object.  `pool` defaults to the name of the original's pool."""
        return self._deep_copy(pool)

    def __deepcopy__(self, memo: object) -> DataObject:
        return self._runner._run_blocking(self._deep_copy(None))

    def _deep_copy(self, pool: ObjectPool | str | None) -> Steps[DataObject]:
        data, meta = self.data, bytes(self.metadata)
        plan = ObjectPlan(self.tag, meta, self._is_json, self._record.schema, len(data), self.capacity)
        new = yield from plan.allocate(self._runner, pool or self._record.pool or DEFAULT_POOL)
        new._fill(0, data)
        return new

    def _fill(self, offset: int, data: memoryview) -> None:
        self._live().memory.access("put", self._record.border + offset, data, NOTHING)

    def release(self) -> None:
        """Stop using this `DataObject`, like ``del``.  Its arrays, views and copies stay valid."""
        self._body = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def __reduce__(self) -> NoReturn:
        raise UsageError("cannot pickle a data object. Publish it, or send its handle() for open_object()")

    def __repr__(self) -> str:
        state = "released" if self._body is None else f"{self.capacity} bytes"
        return f"<dsm.DataObject {self._record.number:x}, tag {self.tag!r}: {state}>"


def check_object(obj: object) -> DataObject:
    """Return `obj` if it is a data object."""
    if not isinstance(obj, DataObject):
        raise UsageError(f"a {type(obj).__name__} is not a data object. Use new_object() or wrap_object()")
    return obj


def _check_size(size: int | str, name: str, highest: int) -> int:
    return check_count(bytes_of(size, name) if isinstance(size, str) else size, name, 0, highest)


def encode_meta(value: Any, size: int | str | None) -> tuple[bytes, bool]:
    """Return the metadata section for a value, padded to `size`, and whether it is JSON."""
    is_json = not isinstance(value, bytes | bytearray | memoryview)
    try:
        if is_json and value is not None:
            value = json.dumps(value, separators=(",", ":"), default=lambda array: array.tolist()).encode()
    except TypeError, ValueError, AttributeError, RecursionError:
        raise UsageError(f"meta is {short_repr(value)}. Pass bytes, or a value that JSON can store") from None
    data = bytes(value or b"")
    most = MAX_OBJECT_META_BYTES if size is None else _check_size(size, "meta_size", MAX_OBJECT_META_BYTES)
    if len(data) > most:
        raise UsageError(
            f"meta needs {len(data)} bytes, but only {most} fit. Reserve up to {MAX_OBJECT_META_BYTES} bytes "
            "with meta_size, or store the value in a field"
        )
    return data.ljust(0 if size is None else most, b"\0"), is_json


def opened(runner: ObjectRunner, reference: ObjectReference) -> Steps[DataObject]:
    """Return an existing object.  Download it if this process cannot reach its memory."""
    body = ObjectBody(runner, reference, new=False)
    yield from body.exchange("get")
    return DataObject(runner, body)


def whole_object(runner: ObjectRunner, number: int) -> np.ndarray[Any, Any]:
    """Return all bytes of an object in shared memory, as an array that keeps the object alive."""
    body = ObjectBody(runner, runner._run_blocking(runner._object_session().hold(number)), new=False)
    return np.asarray(_ViewAnchor(body.memory.view(0, body.reference.record.size), body))


def _check_own(runner: ObjectRunner, pool: ObjectPool) -> None:
    if pool._runner._blocking_store() is not runner._blocking_store():
        raise UsageError(f"cannot use {pool!r}: another node or client opened it. Pass its name")


@dataclass
class ObjectPlan:
    """Everything about a new object except its data."""

    tag: str
    metadata: bytes
    is_json: bool
    schema: bytes
    data_size: int
    capacity: int | None = None

    def _record(self, number: int) -> wire.ObjectRecord:
        tag = "" if self.tag == "" else required_name(self.tag, "the type")
        needed = len(self.metadata) + self.data_size
        capacity = needed if self.capacity is None else self.capacity
        if capacity < needed:
            raise UsageError(
                f"capacity is {capacity}, but metadata and data need {needed} bytes. Increase capacity"
            )
        record = wire.ObjectRecord(
            number, tag, self.schema, HEADER.size + capacity, HEADER.size + len(self.metadata)
        )
        if record.padded_size > MAX_REGION_BYTES or len(self.schema) > MAX_OBJECT_SCHEMA_BYTES:
            raise TooLargeError(
                f"cannot create an object of {capacity} bytes with a schema of {len(self.schema)} bytes: "
                f"the limit is {MAX_REGION_BYTES} bytes for an object and {MAX_OBJECT_SCHEMA_BYTES} bytes "
                "for its schema. Split the data into several objects"
            )
        return record

    def _finish(self, runner: ObjectRunner, reference: ObjectReference) -> DataObject:
        obj = DataObject(runner, ObjectBody(runner, reference, new=True))
        obj._write_header(len(self.metadata), self.is_json, self.data_size)
        obj.metadata[:] = self.metadata
        return obj

    def allocate(self, runner: ObjectRunner, pool: ObjectPool | str) -> Steps[DataObject]:
        """Create the object in a pool, with zeros as its data."""
        if isinstance(pool, ObjectPool):
            return (yield from self._allocate_in(runner, pool))
        self._record(0)  # an invalid object must not start a pool
        current = yield from open_pool(runner, pool)
        while True:
            try:
                return (yield from self._allocate_in(runner, current))
            except ClosedError:  # another process may have just closed the pool
                failed, current = current, (yield from open_pool(runner, pool))
                if current._number == failed._number:
                    raise

    def _allocate_in(self, runner: ObjectRunner, pool: ObjectPool) -> Steps[DataObject]:
        session = runner._object_session()
        reference, cluster = ObjectReference(session), session.cluster
        record = self._record(reference.token)
        _check_own(runner, pool)
        if cluster is not None:
            block, fresh = cluster.allocate(pool._number, record.padded_size)
            record = replace(record, block=block)
        answer = yield wire.CreateObject(record, pool._number, session.proof, session.timeout)
        if cluster is not None:
            try:
                cluster.zero(block, fresh)  # only now, so that the store frees it if this process dies
            except PageLostError:
                yield wire.ReleaseObjects([reference.token])
                reference, block = ObjectReference(session), cluster.allocate_zeros(block.heap, block.nbytes)
                record = replace(record, number=reference.token, block=block)
                answer = yield wire.CreateObject(record, pool._number, session.proof, session.timeout)
        return self._finish(runner, reference.granted(answer))

    def adopt(
        self, runner: ObjectRunner, data: memoryview, cleanup: Callback | None, argument: Any,
        pool: ObjectPool | str | None,
    ) -> Steps[DataObject]:  # fmt: skip
        """Create an object that wraps `data` without copying it."""
        session, pid = runner._object_session(), os.getpid()
        reference = ObjectReference(session)
        record = self._record(reference.token)
        if pool is not None:
            if session.cluster is None:
                raise UsageError("cannot register memory in a remote client. Leave out the pool")
            pool = pool if isinstance(pool, ObjectPool) else (yield from open_pool(runner, pool))
            _check_own(runner, pool)
        answer = yield wire.CreateObject(record, None, b"", 0)
        refusal = session.cluster.refusal(data) if session.cluster else ""
        memory = ObjectMemory(memoryview(bytearray(record.border)), data, refusal)
        callbacks, last_calls = session.callbacks, [(cleanup, argument)] if cleanup is not None else []
        if pool is not None and session.cluster:
            session.cluster.registrations.wrap(pool._number, record.number, data)
            last_calls.insert(0, (session.cluster.registrations.unwrap, record.number))
        session.wrapped[record.number] = memory

        def unused() -> None:
            for call in last_calls if os.getpid() == pid else ():
                callbacks.call(*call)

        weakref.finalize(memory, unused).atexit = False
        return self._finish(runner, reference.granted(answer))
