"""The store's service for data objects: their records, references, names and type tags.

An object lives while a session holds it, a name refers to it, or a relayed job may touch it.  A wrapped
object is also freed when the session that owns its memory ends.  The contents of objects are never stored
here.
"""

import heapq
import hmac
import itertools
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from dsm.base.limits import MAX_OBJECT_TAGS, MAX_OBJECTS, OBJECT_BATCH
from dsm.errors import (
    ClosedError,
    DSMError,
    LimitError,
    NotPermittedError,
    UsageError,
    WaitTimeoutError,
    WireError,
)
from dsm.protocol.replication.tracker import RecordKind
from dsm.protocol.wire.monitoring.status import MAX_ENTRIES, DataObjectStatus, ObjectTypeInfo, StoreStatus
from dsm.services.protocol.store.dispatcher import LATER, Dispatcher, StoreCall, StoreService
from dsm.services.protocol.store.pools import PoolHeaps, PoolService
from dsm.services.protocol.store.relay import JobRelay, RelayedJob
from dsm.services.protocol.wire.store import objects as wire


@dataclass(eq=False, slots=True)
class StoredObject:
    """An object, and everything that keeps it alive."""

    record: wire.ObjectRecord
    #: The session that has the memory of a wrapped object.
    owner: int | None
    #: The session that created the object.
    creator: int
    #: The name under which it became read-only for remote clients; None while they may write.
    protected_as: str | None = None
    holds: int = 0
    jobs: int = 0
    #: The jobs that are writes, by serial number.
    writes: dict[int, RelayedJob] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)

    @property
    def references(self) -> int:
        return self.holds + len(self.names)


@dataclass(eq=False, slots=True)
class NameWaiter:
    """A request that waits for a name to be published, and then takes a reference to the object."""

    call: StoreCall
    token: int
    name: str


def _check_room(count: int, limit: int, what: str) -> None:
    if count >= limit:
        raise LimitError(f"too many {what}: the limit is {limit}. Release or remove some")


class ObjectService(StoreService):
    """Handles the requests about data objects.  `key` is the secret that authenticates workers."""

    def __init__(self, dispatcher: Dispatcher, heaps: PoolHeaps, key: bytes) -> None:
        self._dispatcher = dispatcher
        self._key = key
        self.pools = PoolService(dispatcher, heaps)
        self.objects: dict[int, StoredObject] = {}
        self.names: dict[str, StoredObject] = {}
        #: The tags that are registered or in use.
        self._tags: dict[str, ObjectTypeInfo] = {}
        #: By session: the meaning of each token, and the numbers of the wrapped objects.
        self._tokens: defaultdict[int, dict[int, StoredObject | NameWaiter]] = defaultdict(dict)
        self._wrapped: defaultdict[int, set[int]] = defaultdict(set)
        #: All waiters by name, in order of arrival.  Those of `NeedObject` also have a deadline.
        self._waiters: defaultdict[str, dict[NameWaiter, None]] = defaultdict(dict)
        self._deadlines: dict[NameWaiter, float] = {}
        self._mark = dispatcher.tracker.mark
        self._describe_records()
        self.relay = JobRelay(dispatcher, self._job_succeeded, self._count_job)
        dispatcher.services.append(self)
        dispatcher.handlers |= {
            wire.CreateObject: self._create,
            wire.HoldObject: self._hold,
            wire.ReleaseObjects: lambda call, request: self._release(call.session, request.tokens),
            wire.CountReferences: lambda _, request: self._find(request.number).references,
            wire.PublishObject: self._publish,
            wire.NeedObject: self._wait,
            wire.WantObject: self._wait,
            wire.DropName: self._drop,
            wire.ListNames: self._list,
            wire.RegisterTag: self._register,
            wire.ListTags: lambda *_: self._types(),
            wire.AccessObject: self._access,
            wire.CheckPool: self._check_pool,
            wire.OfferAgent: self._add_agent,
        }

    # -- records for the backups -------------------------------------------------------------------------

    def _describe_records(self) -> None:
        tracker = self._dispatcher.tracker
        tracker.keep("tag", ObjectTypeInfo, self._tags)
        tracker.kinds["object"] = RecordKind(
            tuple[wire.ObjectRecord, int | None, int, str | None],
            lambda: zip(self.objects),
            lambda number: (
                (it := self.objects.get(number)) and (it.record, it.owner, it.creator, it.protected_as)
            ),
            lambda _, saved: self._insert(StoredObject(*saved)),
        )
        tracker.kinds["name"] = RecordKind(
            int,
            lambda: zip(self.names),
            lambda name: (it := self.names.get(name)) and it.record.number,
            lambda name, number: self._name(name, self.objects[number]),
        )
        tracker.kinds["token"] = RecordKind(
            int | tuple[NameWaiter, float | None],
            lambda: ((session, token) for session, tokens in self._tokens.items() for token in tokens),
            self._saved_token,
            self._restore_token,
        )

    def _saved_token(self, session: int, token: int) -> object:
        held = self._tokens.get(session, {}).get(token)
        if isinstance(held, NameWaiter):
            return held, self._deadlines.get(held)
        return held and held.record.number

    def _restore_token(self, session: int, token: int, saved: int | tuple[NameWaiter, float | None]) -> None:
        if not isinstance(saved, int):
            self._enqueue(*saved)
        elif saved in self.objects:
            self._tokens[session][token] = self.objects[saved]
            self.objects[saved].holds += 1
        else:  # the object was wrapped, and its process has ended
            self._mark("token", session, token)

    # -- objects and references --------------------------------------------------------------------------

    def _find(self, number: int) -> StoredObject:
        stored = self.objects.get(number)
        if stored is None or not stored.references:
            raise ClosedError(
                f"cannot use object {number:x}: it was freed, the process that wrapped it has ended, or it "
                "belongs to another cluster. While its handles are in use, keep a reference or publish it"
            )
        return stored

    def _check_token(self, session: int, token: int) -> None:
        _check_room(len(self._tokens[session]), MAX_OBJECTS, "references in this process")
        if token in self._tokens[session]:
            raise WireError("malformed store request: the token is in use")

    def _is_worker(self, call: StoreCall, proof: bytes) -> bool:
        return hmac.compare_digest(proof, wire.worker_proof(self._key, call.session))

    def _controls(self, call: StoreCall, proof: bytes, stored: StoredObject) -> bool:
        return call.session == stored.creator or self._is_worker(call, proof)

    def _check_writable(self, call: StoreCall, proof: bytes, stored: StoredObject, action: str) -> None:
        if stored.protected_as is not None and not self._controls(call, proof, stored):
            raise NotPermittedError(
                f"cannot {action} object {stored.protected_as!r}: it is read-only for remote clients. "
                "Publish a deep copy under another name"
            )

    def _check_worker(self, call: StoreCall, proof: bytes) -> None:
        if not self._is_worker(call, proof):
            raise NotPermittedError("only a worker of this cluster can provide shared memory for objects")

    def _create(self, call: StoreCall, request: wire.CreateObject) -> object:
        record = request.record
        if record.border > record.size:
            raise WireError("malformed store request: the data starts after the end of the object")
        if record.block is not None:
            self._check_worker(call, request.proof)
        if record.block is not None or request.heap is None:
            return self._add(call.session, record)
        self.pools.find(request.heap, allocating=True)
        job = "allocate", request.heap, record.padded_size
        return self.relay.start(call, self.relay.agent(call), request, job, len(record.schema))

    def _allocated(self, call: StoreCall | None, record: wire.ObjectRecord, value: Any) -> object:
        try:
            block = msgspec.convert(value, wire.ObjectBlock)
        except msgspec.ValidationError:
            raise WireError("the lease server that allocated the object sent a malformed result") from None
        if call is not None:
            return self._add(call.session, replace(record, block=block))
        self.pools.free(block)
        return None

    def _add(self, session: int, record: wire.ObjectRecord) -> wire.ObjectRecord:
        block = record.block
        try:
            self._check_token(session, record.number)
            if record.number in self.objects:
                raise WireError("malformed store request: the object's number is in use")
            _check_room(len(self.objects), MAX_OBJECTS, "data objects")
            tag = self._tag(record.tag)
            pool = self.pools.add(block) if block else None
        except DSMError:
            if block:
                self.pools.free(block)
            raise
        record = replace(
            record, pool=pool, node=block.node if block else self._dispatcher.sessions[session].node
        )
        stored = self._insert(StoredObject(record, None if block else session, session))
        self._mark("object", record.number)
        self._count(tag, 1, record.size)
        return self._take(session, record.number, stored)

    def _insert(self, stored: StoredObject) -> StoredObject:
        self.objects[stored.record.number] = stored
        if stored.owner is not None:
            self._wrapped[stored.owner].add(stored.record.number)
        return stored

    def _hold(self, call: StoreCall, request: wire.HoldObject) -> wire.ObjectRecord:
        self._check_token(call.session, request.token)
        return self._take(call.session, request.token, self._find(request.number))

    def _take(self, session: int, token: int, stored: StoredObject) -> wire.ObjectRecord:
        self._tokens[session][token] = stored
        stored.holds += 1
        self._mark("token", session, token)
        return stored.record

    def _release(self, session: int, tokens: list[int]) -> None:
        for token in tokens:
            held = self._tokens[session].pop(token, None)
            self._mark("token", session, token)
            if isinstance(held, NameWaiter):
                self._forget(held)
            elif held is not None:
                held.holds -= 1
                self._collect(held)

    def _collect(self, stored: StoredObject) -> None:
        if not stored.references and not stored.jobs and self.objects.get(stored.record.number) is stored:
            self._free(stored)

    def _free(self, stored: StoredObject) -> None:
        record = stored.record
        del self.objects[record.number]
        self._mark("object", record.number)
        for name in stored.names:
            del self.names[name]
            self._mark("name", name)
        self._count(self._tags[record.tag], -1, -record.size)
        if record.block is not None:
            self.pools.remove(record.block)
        if stored.owner is not None:
            self._wrapped[stored.owner].remove(record.number)
            self._dispatcher.notify(stored.owner, wire.FREED, record.number)

    # -- names -------------------------------------------------------------------------------------------

    def _publish(self, call: StoreCall, request: wire.PublishObject) -> None:
        name, stored = request.name, self._find(request.number)
        protects = not request.remote_writes and stored.protected_as is None
        if protects and not self._controls(call, request.proof, stored):
            raise NotPermittedError(
                f"cannot make {name!r} read-only: this client did not create the object. Publish a deep copy"
            )
        if name not in stored.names:
            self._add_name(call, request, stored)
        if protects:
            stored.protected_as = name
            self._mark("object", request.number)

    def _add_name(self, call: StoreCall, request: wire.PublishObject, stored: StoredObject) -> None:
        name = request.name
        self._check_writable(call, request.proof, stored, "add a name to")
        if name in self.names and not request.replace:
            raise UsageError(
                f"cannot publish {name!r}: another object has that name. Drop the name, or pass replace=True"
            )
        self._drop(call, request)
        _check_room(len(self.names), MAX_OBJECTS, "published names")
        self._name(name, stored)
        self._mark("name", name)
        self._wake(name)

    def _name(self, name: str, stored: StoredObject) -> None:
        self.names[name] = stored
        stored.names.add(name)

    def _enqueue(self, waiter: NameWaiter, deadline: float | None) -> None:
        self._tokens[waiter.call.session][waiter.token] = waiter
        self._waiters[waiter.name][waiter] = None
        if deadline is not None:
            self._deadlines[waiter] = deadline
        self._mark("token", waiter.call.session, waiter.token)

    def _wait(self, call: StoreCall, request: wire.NeedObject | wire.WantObject) -> object:
        self._check_token(call.session, request.token)
        deadline = None
        if isinstance(request, wire.WantObject):
            self._dispatcher.answer(call, None)
        else:
            deadline = math.inf if request.timeout is None else self._dispatcher.now + request.timeout
        self._enqueue(NameWaiter(call, request.token, request.name), deadline)
        if request.name in self.names:
            self._wake(request.name)
        return LATER

    def _wake(self, name: str) -> None:
        for waiter in self._waiters.pop(name, {}):
            record = self._take(waiter.call.session, waiter.token, self.names[name])
            if self._deadlines.pop(waiter, None) is None:
                self._dispatcher.notify(waiter.call.session, wire.PUBLISHED, waiter.token, record)
            else:
                self._dispatcher.answer(waiter.call, record)

    def _forget(self, waiter: NameWaiter) -> None:
        self._tokens[waiter.call.session].pop(waiter.token, None)
        self._mark("token", waiter.call.session, waiter.token)
        self._deadlines.pop(waiter, None)
        del self._waiters[waiter.name][waiter]
        if not self._waiters[waiter.name]:
            del self._waiters[waiter.name]

    def _drop(self, call: StoreCall, request: wire.DropName | wire.PublishObject) -> bool:
        name = request.name
        stored = self.names.get(name)
        if stored is not None:
            self._check_writable(call, request.proof, stored, "drop or replace")
            del self.names[name]
            stored.names.remove(name)
            self._mark("name", name)
            self._collect(stored)
        return stored is not None

    def _list(self, call: StoreCall, request: wire.ListNames) -> list[str]:
        prefix, after = request.prefix, request.after
        return heapq.nsmallest(OBJECT_BATCH, (n for n in self.names if n > after and n.startswith(prefix)))

    # -- type tags and status ----------------------------------------------------------------------------

    def _tag(self, tag: str) -> ObjectTypeInfo:
        if tag not in self._tags:
            _check_room(len(self._tags), MAX_OBJECT_TAGS, "type tags")
        return self._tags.get(tag) or ObjectTypeInfo(tag)

    def _count(self, info: ObjectTypeInfo, objects: int, nbytes: int) -> None:
        info = replace(info, objects=info.objects + objects, nbytes=info.nbytes + nbytes)
        self._tags[info.tag] = info
        self._mark("tag", info.tag)
        if not info.objects and not info.registered:
            del self._tags[info.tag]

    def _register(self, call: StoreCall, request: wire.RegisterTag) -> None:
        self._count(replace(self._tag(request.tag), registered=request.registered), 0, 0)

    def _types(self) -> list[ObjectTypeInfo]:
        return [self._tags[tag] for tag in sorted(self._tags)]

    def status(self) -> StoreStatus:
        """Return the pools, the types and the oldest objects, for ``dsm status``."""
        listed = []
        for stored in itertools.islice(self.objects.values(), MAX_ENTRIES):
            it, name = stored.record, min(stored.names, default=None)
            about = f"{it.number:x}", it.tag, it.size, it.pool, it.node, stored.references, name
            listed.append(DataObjectStatus(*about, remote_writes=stored.protected_as is None))
        return StoreStatus(list(map(self.pools.describe, self.pools.totals)), self._types(), listed)

    # -- relayed jobs ------------------------------------------------------------------------------------

    def _add_agent(self, call: StoreCall, request: wire.OfferAgent) -> None:
        self._check_worker(call, request.proof)
        self.relay.agents.add(call.session)
        self._mark("agent", call.session)

    def _check_pool(self, call: StoreCall, request: wire.CheckPool) -> object:
        self.pools.find(request.heap)
        return self.relay.start(call, self.relay.agent(call), request, ("check", request.heap))

    def _access(self, call: StoreCall, request: wire.AccessObject) -> object:
        stored, action, length = self._find(request.number), request.action, request.length
        sizes = {
            "get": (length, 0),
            "put": (length, length),
            "fetch_add": (8, 8),
            "compare_exchange": (8, 16),
        }
        if (length, len(request.data)) != sizes[action] or request.offset + length > stored.record.size:
            raise WireError("malformed store request: the access has the wrong size or is out of bounds")
        if action != "get":
            self._check_writable(call, request.proof, stored, "write to")
        job = "access", replace(stored.record, schema=b""), action, request.offset, length, request.data
        return self.relay.start(call, self._server(call, stored), replace(request, data=b""), job, length)

    def _server(self, call: StoreCall, stored: StoredObject) -> int:
        """Choose the session for an access.  It must not overtake a write whose caller has timed out."""
        for write in stored.writes.values():
            if (
                write.call is None
                or write.call.session == call.session
                or call.connection not in self._dispatcher.gateways
            ):
                return write.session
        return self.relay.agent(call, stored.record.node) if stored.owner is None else stored.owner

    def _count_job(self, job: RelayedJob, change: int) -> None:
        if isinstance(request := job.request, wire.AccessObject):
            stored = self.objects[request.number]
            stored.jobs += change
            if change < 0:
                stored.writes.pop(job.serial, None)
                self._collect(stored)
            elif request.action != "get":
                stored.writes[job.serial] = job

    def _job_succeeded(self, job: RelayedJob, value: Any) -> object:
        request = job.request
        if isinstance(request, wire.CreateObject):
            return self._allocated(job.call, request.record, value)
        if isinstance(request, wire.AccessObject) and (
            not isinstance(value, bytes) or len(value) != (0 if request.action == "put" else request.length)
        ):
            raise WireError("the process that serves the object sent a malformed result")
        return value

    # -- time and departures -----------------------------------------------------------------------------

    def busy(self) -> bool:
        return any(deadline < math.inf for deadline in self._deadlines.values())

    def tick(self) -> None:
        now = self._dispatcher.now
        for waiter in [each for each, deadline in self._deadlines.items() if deadline <= now]:
            self._forget(waiter)
            text = f"no object named {waiter.name!r} was published in time. Check the name, or wait longer"
            self._dispatcher.fail(waiter.call, WaitTimeoutError(text))

    def withdraw(self, call: StoreCall) -> bool:
        waiter = next((each for each in self._deadlines if each.call == call), None)
        if waiter is not None:
            self._forget(waiter)
        return waiter is not None

    def connection_closed(self, connection: int) -> None:
        for waiter in [each for each in self._deadlines if each.call.connection == connection]:
            self._forget(waiter)

    def session_ended(self, session: int, cleanly: bool) -> None:
        self._release(session, list(self._tokens[session]))
        for number in list(self._wrapped[session]):
            self._free(self.objects[number])
        del self._tokens[session], self._wrapped[session]
