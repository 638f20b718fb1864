"""A process's references to objects, and the jobs that the store relays to it.

A reference is released when Python collects its `ObjectReference`.  A finalizer must not wait, so it only
records the token.  A background thread or the next operation, whichever runs first, then reports the release
to the store.
"""

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from dsm.base.limits import OBJECT_BATCH, STORE_TIMEOUT_S
from dsm.errors import ClosedError, DSMError, status_of
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store import objects as wire
from dsm.services.protocol.wire.store.framing import StoreRequest
from dsm.services.store.objects.memory import ClusterMemory, ObjectMemory
from dsm.services.store.session import ENDED, StoreClient, StoreLink
from dsm.system.callbacks import Callbacks
from dsm.system.processes import fork_hooks


class ForkKeeper:
    """Keeps the objects that a forked child inherits alive until the child exits.

    Inherited arrays point into shared memory, but the store counts only the parent's references.  The parent
    therefore keeps them until it reads the end of a pipe that the child and its descendants hold open.
    """

    def __init__(self, references: Callable[[], Sequence[object]]) -> None:
        self._references = references
        #: The pipes of the forks in progress, by thread.
        self._pipes: dict[int, tuple[int, int]] = {}
        #: By the read end of the pipe.
        self._kept: dict[int, Sequence[object]] = {}

    def install(self) -> None:
        """Register the fork handlers."""
        os.register_at_fork(before=self._before, after_in_parent=self._in_parent)
        fork_hooks.in_child.append(self._in_child)

    def _before(self) -> None:
        if references := self._references():
            reader, _ = self._pipes[threading.get_ident()] = os.pipe()
            self._kept[reader] = references

    def _in_parent(self) -> None:
        if pipe := self._pipes.pop(threading.get_ident(), None):
            reader, writer = pipe
            os.close(writer)
            threading.Thread(target=self._await_exit, args=(reader,), name="dsm-fork", daemon=True).start()

    def _await_exit(self, reader: int) -> None:
        os.read(reader, 1)
        del self._kept[reader]
        os.close(reader)

    def _in_child(self) -> None:
        self._pipes.pop(threading.get_ident(), None)  # this write end stays open
        for descriptor in (*self._kept, *(writer for _, writer in self._pipes.values())):
            os.close(descriptor)
        self._pipes.clear()
        self._kept.clear()


class ObjectReference:
    """A reference that the store counts.

    It is created before the request is sent, so it is released even if the call is interrupted.
    """

    record: wire.ObjectRecord

    def __init__(self, session: ObjectSession) -> None:
        self.session = session
        self.token = int.from_bytes(os.urandom(8)) >> 1
        #: The object's own memory; None if this process reaches it only through the store.
        self.memory: ObjectMemory | None = None
        weakref.finalize(self, session.release, self.token).atexit = False

    def granted(self, record: Any) -> ObjectReference:
        """Accept the store's answer.  Return the session's existing reference to the object, or this one."""
        self.record = msgspec.convert(record, wire.ObjectRecord)
        self.memory = self.session.memory_of(self.record)
        return self.session.held.setdefault(self.record.number, self)


class ObjectSession:
    """A process's data object state, which lasts only as long as its `StoreLink`."""

    def __init__(self, link: StoreLink, cluster: ClusterMemory | None) -> None:
        self.link = link
        self.cluster = cluster
        #: Shows the store that this is a worker; empty in a remote client.
        self.proof = cluster.proof(link.session) if cluster else b""
        self.pid = os.getpid()
        #: How long another process may take for a job.
        self.timeout = min(link.timeout or STORE_TIMEOUT_S, 1e9)
        #: By the number of the object.
        self.held: weakref.WeakValueDictionary[int, ObjectReference] = weakref.WeakValueDictionary()
        self.wrapped: dict[int, ObjectMemory] = {}
        #: By token: called with the record of the published object, or with None if the session ends.
        self.wanted: dict[int, Callable[[Any], None]] = {}
        #: Runs the program's functions.  They may wait for jobs, so jobs have another thread.
        self.callbacks = Callbacks("dsm-object-callbacks")
        self._jobs = Callbacks("dsm-object-jobs")
        #: Held while a job runs.
        self.working = threading.Lock()
        #: Tokens whose release the store has not acknowledged.
        self._released: set[int] = set()

    def memory_of(self, record: wire.ObjectRecord) -> ObjectMemory | None:
        """Return an object's memory, or None if this process cannot access it directly."""
        if record.block is not None and self.cluster is not None:
            return self.cluster.map(record)
        return self.wrapped.get(record.number)

    def hold(self, number: int) -> Steps[ObjectReference]:
        """Return a reference to an object."""
        if (reference := self.held.get(number)) is not None:
            return reference
        reference = ObjectReference(self)
        return reference.granted((yield wire.HoldObject(reference.token, number)))

    def release(self, token: int) -> None:
        """Schedule the release of a reference.  Finalizers may call this."""
        if not self.link.ended:
            self._released.add(token)
            self._jobs.call(self._report_releases, None)

    def flush(self) -> Steps[None]:
        """Report the released references."""
        tokens = list(self._released)
        for start in range(0, len(tokens), OBJECT_BATCH):
            yield wire.ReleaseObjects(tokens[start : start + OBJECT_BATCH])
        self._released.difference_update(tokens)

    def _report_releases(self, _: None) -> None:
        with contextlib.suppress(DSMError):  # the next operation tries again
            for request in self.flush():
                self.ask(request)

    def ask(self, request: StoreRequest) -> None:
        """Send a request in this session, and wait for its answer."""
        if self.link.ended:
            raise self.link.failure(ConnectionResetError())
        connection = self.link.borrow()
        try:
            connection.ask(request)
        finally:
            connection.give_back()

    # -- notices -----------------------------------------------------------------------------------------

    def _published(self, token: int, record: Any) -> None:
        if (deliver := self.wanted.pop(token, None)) is not None:
            self.callbacks.call(deliver, record)

    def _freed(self, number: int) -> None:
        self.wrapped.pop(number, None)

    def _job(self, *job: Any) -> None:
        self._jobs.call(self._work, job)

    def _work(self, job: tuple[Any, ...]) -> None:
        serial, name, *arguments = job
        jobs: dict[str, Any] = {"access": self._access, "allocate": self._allocate, "check": self._check}
        with self.working, contextlib.suppress(DSMError):  # without a result, the caller times out
            if self.link.ended:  # the store no longer protects the object
                return
            try:
                done = wire.JobDone(serial, 0, jobs[name](*arguments))
            except Exception as error:
                done = wire.JobDone(serial, status_of(error), str(error))
            self.ask(done)

    def _access(self, record: Any, action: wire.Action, offset: int, length: int, data: bytes) -> bytearray:
        memory = self.memory_of(msgspec.convert(record, wire.ObjectRecord))
        if memory is None:
            raise ClosedError("cannot use the object: the process that wrapped it has released its memory")
        result = bytearray(0 if action == "put" else length)
        memory.access(action, offset, data, memoryview(result))
        return result

    def _allocate(self, heap: int, nbytes: int) -> wire.ObjectBlock:
        assert self.cluster is not None
        return self.cluster.allocate_zeros(heap, nbytes)

    def _check(self, heap: int) -> None:
        assert self.cluster is not None
        self.cluster.heap(heap).check()


_sessions: dict[StoreLink, ObjectSession] = {}
fork_hooks.in_child.append(_sessions.clear)


def references_to(number: int) -> list[ObjectReference]:
    """Return this process's references to an object, without contacting the store."""
    return [held for session in list(_sessions.values()) if (held := session.held.get(number))]


def _all_references() -> list[ObjectReference]:
    return [held for each in list(_sessions.values()) for weak in each.held.valuerefs() if (held := weak())]


def object_at(address: int) -> int | None:
    """Return the number of the object whose shared memory has this address, if this process holds it."""
    blocks = ((it.record.number, it.record.block) for it in _all_references())
    return next((number for number, it in blocks if it and 0 <= address - it.address < it.nbytes), None)


ForkKeeper(_all_references).install()


def session_of(client: StoreClient, cluster: ClusterMemory | None) -> ObjectSession:
    """Return the current session of a client; begin one if necessary."""
    link = client.link()
    session = _sessions.get(link) or _sessions.setdefault(link, ObjectSession(link, cluster))
    link.handlers |= {
        wire.JOB: session._job,
        wire.PUBLISHED: session._published,
        wire.FREED: session._freed,
        ENDED: _ended,
    }
    if link.ended:  # possibly before it had the handler
        _ended(link)
    return session


def _ended(link: StoreLink) -> None:
    if (session := _sessions.pop(link, None)) is not None:
        session.wrapped.clear()
        for token in list(session.wanted):
            session._published(token, None)
