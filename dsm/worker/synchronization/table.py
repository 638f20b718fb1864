"""The synchronization objects that this process has open.

An object is open while a handle refers to it, or while it is among the most recently used of its kind.  So
``with node.lock("x"):`` in a loop sends no request.  Closed objects are reported to the manager in batches,
when the process opens further ones.  A finalizer could report them sooner, but would swallow Ctrl-C.

Threads and signal handlers share the table without a lock.  At worst, they open an object twice, and the
manager counts both references.
"""

import contextlib
import weakref
from collections import OrderedDict, defaultdict

from dsm import _native
from dsm.base import arguments, limits
from dsm.base.types import DESTROYABLE_KINDS, FENCE, SyncObject
from dsm.errors import ClosedError, UsageError
from dsm.protocol.wire import control
from dsm.worker.runtime import current
from dsm.worker.runtime.attachment import Attachment

#: The number of objects in one `CloseSync`.
_CLOSE_BATCH = 32

_destructions = _native.lib.dsm_worker_destructions


class OpenObject:
    """An object that this process has opened.  Its handles share this."""

    __slots__ = ("__weakref__", "destructions", "info", "lock", "number", "round_buffer", "survivors")

    def __init__(self, info: SyncObject) -> None:
        self.info = info
        #: The number to use in calls; 0 if `reopen` must be called first.
        self.number = info.object
        #: The lock of a condition.
        self.lock: OpenObject | None = None
        #: `SyncOpened.destructions` of a destroyable object.
        self.destructions: int | None = None
        #: See `SyncOpened.round_buffer`.
        self.round_buffer: int | None = None
        #: For a barrier: the ranks that took part in earlier rounds, by number of the list of absent ranks.
        self.survivors: dict[int, tuple[int, ...]] = {}

    def reopen(self, cluster: str) -> int:
        """Open a transient object again after a fork or a new attach; return 0 outside its cluster."""
        node = current.current_node()
        if node is not None and node.cluster == cluster:
            value = (self.lock.number or self.lock.reopen(cluster)) if self.lock else self.info.value
            node._objects.request(control.OpenSync(self.info.kind, self.info.name, value), self)
        return self.number


class _Reference(weakref.ref[OpenObject]):
    """Stands for one answered `OpenSync`."""

    __slots__ = ("info",)
    info: SyncObject


#: The destroyable objects that no table has open, and their clusters.  Another cluster reuses their numbers.
_orphans: list[tuple[weakref.ref[OpenObject], str]] = []


class ObjectTable:
    """The open objects of one attachment."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        #: Kind -> name -> object, least recently used first.
        self._recent: defaultdict[str, OrderedDict[str, OpenObject]] = defaultdict(OrderedDict)
        #: All references that the manager knows of, by `id`; and the latest one for each kind and name.
        self._references: dict[int, _Reference] = {}
        self._by_name: dict[tuple[str, str], _Reference] = {}
        #: The references whose objects have been collected.
        self._closed: list[_Reference] = []
        self._fence: OpenObject | None = None
        _orphans[:] = [each for each in _orphans if each[0]()]
        for reference, cluster in _orphans:
            if opened := reference():
                opened.number = opened.info.object if cluster == attachment.cluster else 0

    def clear(self) -> None:
        """Forget all objects, because this process is a forked child or has closed its node."""
        references, self._references, self._by_name, self._closed = self._references, {}, {}, []
        self._recent.clear()
        for reference in list(references.values()):
            if (opened := reference()) and opened.info.is_transient:
                opened.number = 0
            elif opened:
                self._orphan(opened)

    def _orphan(self, opened: OpenObject) -> OpenObject:
        _orphans.append((weakref.ref(opened), self._attachment.cluster))
        return opened

    def get(self, kind: str, name: str, value: int = 0, bounded: bool = False) -> OpenObject:
        """Create or open the object of that kind and name."""
        recent = self._recent[kind]
        try:
            recent.move_to_end(name)
            known = recent[name]
        except KeyError, TypeError:
            pass
        else:
            if self._is_usable(known, value, bounded):
                return known
        _check_name(kind, name)
        return self._open(control.OpenSync(kind, name, value, bounded))

    def condition(self, name: str, lock: OpenObject) -> OpenObject:
        """Create or open a condition of a lock that `get` has just returned."""
        opened = self.get("condition", name, lock.number)
        opened.lock = lock
        return opened

    def find(self, info: SyncObject) -> OpenObject:
        """Open exactly this destroyable object.  If it was destroyed, calls on the result fail."""
        try:
            return self._open(control.OpenSync(info.kind, info.name, info.value, info.bounded, info.object))
        except ClosedError:
            return self._orphan(OpenObject(info))

    def by_number(self, number: int) -> OpenObject | None:
        """Return an object that this process has open."""
        opened = (reference() for reference in list(self._references.values()))
        return next((each for each in opened if each and each.number == number), None)

    def fence(self) -> SyncObject:
        """Create or open the atomic behind `Node.acquire` and `Node.release`."""
        if self._fence is None or self._attachment.session.lost:
            self._fence = self.request(control.OpenSync("atomic", FENCE))
        return self._fence.info

    def _is_usable(self, known: OpenObject, value: int, bounded: bool) -> bool:
        """Whether the coordinator would return the same object for these arguments."""
        info = known.info
        if known.destructions is not None:
            if known.destructions != _destructions(known.number):
                return False
            if info.kind == "semaphore" and (info.value, info.bounded) != (value, bounded):
                return False
        elif known.lock and info.value != value:
            return False
        return not self._attachment.session.lost

    def _open(self, body: control.OpenSync) -> OpenObject:
        reference = self._by_name.get((body.kind, body.name))
        opened = reference() if reference else None
        if not (
            opened and body.number in (0, opened.number) and self._is_usable(opened, body.value, body.bounded)
        ):
            opened = self.request(body)
        recent = self._recent[body.kind]
        recent[body.name] = opened
        while len(recent) > limits.RECENT_SYNC_OBJECTS:
            recent.popitem(last=False)
        return opened

    def request(self, body: control.OpenSync, opened: OpenObject | None = None) -> OpenObject:
        """Ask the manager for an object, and store it in `opened` or in a new `OpenObject`."""
        reply, _ = self._attachment.session.call(
            body, control.SyncOpened, undo=lambda reply: control.CloseSync([reply.object.object])
        )
        info = reply.object
        opened = opened or OpenObject(info)
        if info.kind in DESTROYABLE_KINDS:
            opened.destructions = reply.destructions
        reference = _Reference(opened, self._closed.append)
        reference.info = info
        self._references[id(reference)] = reference
        opened.info, opened.number, opened.round_buffer = info, info.object, reply.round_buffer
        self._by_name[info.kind, info.name] = reference
        self.report_closed(_CLOSE_BATCH)
        return opened

    def report_closed(self, fewest: int = 1) -> None:
        """Report closed objects to the manager, as long as there are at least this many."""
        while len(self._closed) >= fewest:
            self._report_batch()

    def _report_batch(self) -> None:
        numbers = []
        with contextlib.suppress(IndexError):  # another thread has taken the rest
            for _ in range(_CLOSE_BATCH):
                reference = self._closed.pop()
                info = reference.info
                if self._by_name.get((info.kind, info.name)) is reference:
                    self._by_name.pop((info.kind, info.name), None)
                if self._references.pop(id(reference), None) and info.is_transient:
                    numbers.append(info.object)
        if numbers:
            self._attachment.session.post(control.CloseSync(numbers))


def _check_name(kind: str, name: str) -> None:
    if name is None:
        raise UsageError(f"name of the {kind} is None; pass the same string in every worker")
    arguments.check_name(name, f"the {kind}")
    if (kind, name) == ("atomic", FENCE):
        raise UsageError(
            f"the name {name!r} is reserved for node.acquire() and node.release(); choose another name"
        )
