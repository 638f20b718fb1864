"""The depot's service for data objects: their records, references, names and type tags.

An object lives while a session holds it, a name refers to it, or a relayed job may touch it.  A wrapped
object is also freed when the session that owns its memory ends.  The contents of objects are never stored
here.
"""

from __future__ import annotations

import heapq
import hmac
import itertools
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from dsm.depot.pools import PoolHeaps, PoolService
from dsm.depot.relay import JobRelay
from dsm.depot.switchboard import LATER, DepotCall, DepotService, Switchboard
from dsm.errors import (
    ClosedError,
    DSMError,
    LimitError,
    NotPermittedError,
    UsageError,
    WaitTimeoutError,
    WireError,
)
from dsm.limits import MAX_OBJECT_TAGS, MAX_OBJECTS, OBJECT_BATCH
from dsm.wire import objects as wire
from dsm.wire.status import MAX_ENTRIES, DataObjectStatus, DepotStatus, ObjectTypeInfo


@dataclass(eq=False, slots=True)
class StoredObject:
    """An object, and everything that keeps it alive."""

    record: wire.ObjectRecord
    #: The session that has the memory of a wrapped object.
    owner: int | None
    holds: int = 0
    jobs: int = 0
    #: How many of the jobs are writes, and the session that runs them.
    writes: int = 0
    writer: int = 0
    names: set[str] = field(default_factory=set)

    @property
    def references(self) -> int:
        return self.holds + len(self.names)


@dataclass(eq=False, slots=True)
class NameWaiter:
    """A request that waits for a name to be published, and then takes a reference to the object."""

    call: DepotCall
    token: int
    name: str


def _check_room(count: int, limit: int, what: str) -> None:
    if count >= limit:
        raise LimitError(f"too many {what}: the limit is {limit}. Release or remove some")


class ObjectService(DepotService):
    """Handles the requests of `dsm.wire.objects`.  `key` is the secret that authenticates workers."""

    def __init__(self, switchboard: Switchboard, heaps: PoolHeaps, key: bytes) -> None:
        self._switchboard = switchboard
        self._key = key
        self.pools = PoolService(switchboard, heaps)
        self.relay = JobRelay(switchboard)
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
        switchboard.services.append(self)
        switchboard.handlers |= {
            wire.CreateObject: self._create,
            wire.HoldObject: self._hold,
            wire.ReleaseObjects: lambda call, request: self._release(call.session, request.tokens),
            wire.CountReferences: lambda _, request: self._find(request.number).references,
            wire.PublishObject: self._publish,
            wire.NeedObject: self._wait,
            wire.WantObject: self._wait,
            wire.DropName: lambda _, request: self._drop(request.name),
            wire.ListNames: self._list,
            wire.RegisterTag: self._register,
            wire.ListTags: lambda *_: self._types(),
            wire.AccessObject: self._access,
            wire.CheckPool: self._check_pool,
            wire.OfferAgent: self._add_agent,
        }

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
            raise WireError("malformed depot request: the token is in use")

    def _check_worker(self, call: DepotCall, proof: bytes) -> None:
        if not hmac.compare_digest(proof, wire.worker_proof(self._key, call.session)):
            raise NotPermittedError("only a worker of this cluster can provide shared memory for objects")

    def _create(self, call: DepotCall, request: wire.CreateObject) -> object:
        record = request.record
        if record.border > record.size:
            raise WireError("malformed depot request: the data starts after the end of the object")
        if record.block is not None:
            self._check_worker(call, request.proof)
        if record.block is not None or request.heap is None:
            return self._add(call.session, record)

        def allocated(value: Any, awaited: bool) -> wire.ObjectRecord | None:
            try:
                block = msgspec.convert(value, wire.ObjectBlock)
            except msgspec.ValidationError:
                raise WireError(
                    "the lease server that allocated the object sent a malformed result"
                ) from None
            if awaited:
                return self._add(call.session, replace(record, block=block))
            self.pools.free(block)
            return None

        self.pools.find(request.heap, allocating=True)
        job = "allocate", request.heap, record.padded_size
        return self.relay.start(call, self.relay.agent(), request.timeout, job, len(record.schema), allocated)

    def _add(self, session: int, record: wire.ObjectRecord) -> wire.ObjectRecord:
        block = record.block
        try:
            self._check_token(session, record.number)
            if record.number in self.objects:
                raise WireError("malformed depot request: the object's number is in use")
            _check_room(len(self.objects), MAX_OBJECTS, "data objects")
            tag = self._tag(record.tag)
            pool = self.pools.add(block) if block else None
        except DSMError:
            if block:
                self.pools.free(block)
            raise
        record = replace(
            record, pool=pool, node=block.node if block else self._switchboard.sessions[session].node
        )
        stored = self.objects[record.number] = StoredObject(record, None if block else session)
        if not block:
            self._wrapped[session].add(record.number)
        self._count(tag, 1, record.size)
        return self._take(session, record.number, stored)

    def _hold(self, call: DepotCall, request: wire.HoldObject) -> wire.ObjectRecord:
        self._check_token(call.session, request.token)
        return self._take(call.session, request.token, self._find(request.number))

    def _take(self, session: int, token: int, stored: StoredObject) -> wire.ObjectRecord:
        self._tokens[session][token] = stored
        stored.holds += 1
        return stored.record

    def _release(self, session: int, tokens: list[int]) -> None:
        for token in tokens:
            held = self._tokens[session].pop(token, None)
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
        for name in stored.names:
            del self.names[name]
        self._count(self._tags[record.tag], -1, -record.size)
        if record.block is not None:
            self.pools.remove(record.block)
        if stored.owner is not None:
            self._wrapped[stored.owner].remove(record.number)
            self._switchboard.notify(stored.owner, wire.FREED, record.number)

    # -- names -------------------------------------------------------------------------------------------

    def _publish(self, call: DepotCall, request: wire.PublishObject) -> None:
        name, stored = request.name, self._find(request.number)
        if name in stored.names:
            return
        if name in self.names and not request.replace:
            raise UsageError(
                f"cannot publish {name!r}: another object has that name. Drop the name, or pass replace=True"
            )
        self._drop(name)
        _check_room(len(self.names), MAX_OBJECTS, "published names")
        self.names[name] = stored
        stored.names.add(name)
        self._wake(name)

    def _wait(self, call: DepotCall, request: wire.NeedObject | wire.WantObject) -> object:
        self._check_token(call.session, request.token)
        waiter = self._tokens[call.session][request.token] = NameWaiter(call, request.token, request.name)
        self._waiters[request.name][waiter] = None
        if isinstance(request, wire.WantObject):
            self._switchboard.answer(call, None)
        else:
            self._deadlines[waiter] = (
                math.inf if request.timeout is None else self._switchboard.now + request.timeout
            )
        if request.name in self.names:
            self._wake(request.name)
        return LATER

    def _wake(self, name: str) -> None:
        for waiter in self._waiters.pop(name, {}):
            record = self._take(waiter.call.session, waiter.token, self.names[name])
            if self._deadlines.pop(waiter, None) is None:
                self._switchboard.notify(waiter.call.session, wire.PUBLISHED, waiter.token, record)
            else:
                self._switchboard.answer(waiter.call, record)

    def _forget(self, waiter: NameWaiter) -> None:
        self._tokens[waiter.call.session].pop(waiter.token, None)
        self._deadlines.pop(waiter, None)
        del self._waiters[waiter.name][waiter]
        if not self._waiters[waiter.name]:
            del self._waiters[waiter.name]

    def _drop(self, name: str) -> bool:
        stored = self.names.pop(name, None)
        if stored is not None:
            stored.names.remove(name)
            self._collect(stored)
        return stored is not None

    def _list(self, call: DepotCall, request: wire.ListNames) -> list[str]:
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
        if not info.objects and not info.registered:
            del self._tags[info.tag]

    def _register(self, call: DepotCall, request: wire.RegisterTag) -> None:
        self._count(replace(self._tag(request.tag), registered=request.registered), 0, 0)

    def _types(self) -> list[ObjectTypeInfo]:
        return [self._tags[tag] for tag in sorted(self._tags)]

    def status(self) -> DepotStatus:
        """Return the pools, the types and the oldest objects, for ``dsm status``."""
        listed = []
        for stored in itertools.islice(self.objects.values(), MAX_ENTRIES):
            it, name = stored.record, min(stored.names, default=None)
            listed.append(
                DataObjectStatus(f"{it.number:x}", it.tag, it.size, it.pool, it.node, stored.references, name)
            )
        return DepotStatus(list(map(self.pools.describe, self.pools.totals)), self._types(), listed)

    # -- relayed jobs ------------------------------------------------------------------------------------

    def _add_agent(self, call: DepotCall, request: wire.OfferAgent) -> None:
        self._check_worker(call, request.proof)
        self.relay.agents.add(call.session)

    def _check_pool(self, call: DepotCall, request: wire.CheckPool) -> object:
        self.pools.find(request.heap)
        return self.relay.start(call, self.relay.agent(), request.timeout, ("check", request.heap))

    def _access(self, call: DepotCall, request: wire.AccessObject) -> object:
        stored, action, length = self._find(request.number), request.action, request.length
        sizes = {
            "get": (length, 0),
            "put": (length, length),
            "fetch_add": (8, 8),
            "compare_exchange": (8, 16),
        }
        if (length, len(request.data)) != sizes[action] or request.offset + length > stored.record.size:
            raise WireError("malformed depot request: the access has the wrong size or is out of bounds")

        def checked(value: Any, _: bool) -> bytes:
            if not isinstance(value, bytes) or len(value) != (0 if action == "put" else length):
                raise WireError("the process that serves the object sent a malformed result")
            return value

        def ended() -> None:
            stored.jobs -= 1
            stored.writes -= action != "get"
            self._collect(stored)

        if stored.writes:  # another agent could overtake a write whose caller has timed out
            session = stored.writer
        else:
            session = self.relay.agent(stored.record.node) if stored.owner is None else stored.owner
        job = "access", replace(stored.record, schema=b""), action, request.offset, length, request.data
        self.relay.start(call, session, request.timeout, job, length, checked, ended)
        stored.jobs += 1
        if action != "get":
            stored.writes += 1
            stored.writer = session
        return LATER

    # -- time and departures -----------------------------------------------------------------------------

    def busy(self) -> bool:
        return any(deadline < math.inf for deadline in self._deadlines.values())

    def tick(self) -> None:
        for waiter in [
            each for each, deadline in self._deadlines.items() if deadline <= self._switchboard.now
        ]:
            self._forget(waiter)
            text = f"no object named {waiter.name!r} was published in time. Check the name, or wait longer"
            self._switchboard.fail(waiter.call, WaitTimeoutError(text))

    def withdraw(self, call: DepotCall) -> bool:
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
