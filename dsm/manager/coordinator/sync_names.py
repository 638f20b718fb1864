"""The names of synchronization objects, from the first open until the object is forgotten or destroyed.

The coordinator knows which nodes have a *transient* object open.  When the last of them has closed it, the
coordinator asks the home to forget it.  The home refuses if the object has state, such as a dead owner.
Until the home has answered, requests to open the name wait, so a name never has two objects.

The name's next object may get another home.  So the coordinator joins the vector times of all forgotten
objects, and passes the result to a home before a worker can open a transient object there.

This module does no I/O, so the simulator runs it too.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial

from dsm.base.types import DESTROYABLE_KINDS, SyncObject
from dsm.errors import ClosedError, DSMError, Status, UsageError, status_of
from dsm.manager.coordinator.interface import Answer, WorkerId
from dsm.manager.events import Event
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.rpc import Announcer
from dsm.protocol.sync.forgetting import MAX_FORGOTTEN, Forget, Forgotten
from dsm.protocol.vector_time import PeerTimes, Time, covers, join
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind


class SyncNames:
    """Opens, forgets and destroys the objects in `store`."""

    def __init__(self, store: MetadataStore, announcer: Announcer) -> None:
        self._store = store
        self._announcer = announcer
        #: Sends a request to a home.
        self.on_forget: Event[Forget] = Event()
        #: Transient object -> the nodes that have it open; never empty.
        self._users = store.records("sync-users", dict[int, tuple[int, ...]])
        self._destroying = store.records("sync-destroying", dict[int, bool])
        #: Under key 0, the joined time of all forgotten objects; and how much of it each home has.
        self._forgotten = store.records("sync-time", dict[int, Time])
        self._inherited = PeerTimes()
        #: (kind, name) of an object that is being forgotten or destroyed -> what to do afterwards.
        self._waiting: dict[tuple[str, str], list[Callable[[], None]]] = {}
        #: Lock -> its conditions, which keep it alive.
        self._conditions: defaultdict[int, set[int]] = defaultdict(set)
        for info in store.sync.list_sync():
            if info.kind == "condition":
                self._conditions[info.value].add(info.object)
        #: Closed objects whose state can end with a worker: broken barriers, and rwlocks with readers.
        self._kept: set[int] = set()
        self._dead: set[int] = set()

    def take_over(self, announce: Callable[[], None]) -> None:
        """Finish the previous coordinator's work, after `announce` has introduced its successor."""
        self._dead = set(range(self._store.next_node())) - set(self._store.nodes())
        objects = self._store.sync.list_sync()
        # Their homes may have dropped these, so they must not be opened by the questions that nodes repeat.
        unused = [it for it in objects if it.is_transient and self._is_unused(it.object)]
        destroyed = [it for it in objects if it.object in self._destroying]
        self._waiting |= {(it.kind, it.name): [] for it in unused + destroyed}
        announce()
        self._ask_homes(unused)
        for info in destroyed:
            self._destroy(info)
        self._remove_users(self._dead, list(self._users))

    # -- opening -----------------------------------------------------------------------------------------

    def open(self, worker: WorkerId, body: control.OpenSync, answer: Answer) -> None:
        """Create or find an object, and answer once its home has it."""
        store, node, again = self._store, worker[0], partial(self.open, worker, body, answer)
        lock = store.sync.find_sync(body.value) if body.kind == "condition" else None
        if node in self._dead or self._defer(body, again) or (lock and self._defer(lock, again)):
            return
        try:
            if body.number and not store.sync.find_sync(body.number):
                raise ClosedError(f"cannot open {body.kind} {body.name!r}: it was destroyed")
            info = store.sync.open_sync(body.kind, body.name, body.value, store.nodes(), body.bounded)
        except DSMError as error:
            answer(control.Failed(status_of(error), str(error)))
            return
        if info.is_transient and node not in (users := self._users.get(info.object, ())):
            self._users[info.object] = *users, node
            if lock:
                self._conditions[lock.object].add(info.object)

        def announced() -> None:
            if info.is_transient:
                self._pass_time_on(info, answer)
            elif info.object in self._destroying or not store.sync.find_sync(info.object):
                again()
            else:
                answer(meta.FoundSync(info))

        # Announce the object every time, because the acknowledgement proves that its home has it.
        leaders = {each.number: each.leader for each in store.group_config().companies}
        self._announcer.announce(
            MetaKind.SYNC_ADD, announced, info, nodes=[leaders.get(info.home, info.home)]
        )

    def _defer(self, named: SyncObject | control.OpenSync, then: Callable[[], None]) -> bool:
        """If an object is being forgotten or destroyed, call `then` afterwards and return True."""
        waiting = self._waiting.get((named.kind, named.name))
        if waiting is not None:
            waiting.append(then)
        return waiting is not None

    def _pass_time_on(self, info: SyncObject, answer: Answer) -> None:
        time = self._forgotten.get(0, ())

        def inherited(result: Forgotten | None) -> None:
            if result is None:
                status = Status.BROKEN if info.kind == "barrier" else Status.PAGE_LOST
                why = f"its home, node {info.home}, has died. Use another name"
                answer(control.Failed(status, f"cannot open {info.kind} {info.name!r}: {why}"))
            else:
                self._inherited.join(info.home, time)
                answer(meta.FoundSync(info))

        if covers(self._inherited.of(info.home), time):
            answer(meta.FoundSync(info))
        else:
            self.on_forget(Forget(info.home, inherited, time=time))

    # -- forgetting --------------------------------------------------------------------------------------

    def close(self, worker: WorkerId, body: control.CloseSync, answer: Answer) -> None:
        """Record that a node has closed some objects, and that their homes have all its calls."""
        self._remove_users({worker[0]}, body.numbers)
        answer(meta.Finished())

    def remove_node(self, node: int) -> None:
        """Close the objects of a dead node."""
        self._dead.add(node)
        self._inherited.forget(node)
        self._remove_users({node}, [number for number, users in self._users.items() if node in users])

    def review_kept(self) -> None:
        """After a worker's departure, try again to forget the objects that their homes have kept."""
        kept, self._kept = self._kept, set()
        self._forget_unused(kept)

    def _remove_users(self, nodes: set[int], numbers: list[int]) -> None:
        for number in numbers:
            users = self._users.get(number, ())
            if nodes.issuperset(users):
                self._users.pop(number, None)
            elif not nodes.isdisjoint(users):
                self._users[number] = tuple(node for node in users if node not in nodes)
        self._forget_unused(numbers)

    def _is_unused(self, number: int) -> bool:
        return number not in self._users and number not in self._conditions

    def _forget_unused(self, numbers: Iterable[int]) -> None:
        found = map(self._store.sync.find_sync, filter(self._is_unused, set(numbers)))
        unused = [it for it in found if it and it.is_transient and (it.kind, it.name) not in self._waiting]
        self._waiting |= {(it.kind, it.name): [] for it in unused}
        self._ask_homes(unused)

    def _ask_homes(self, unused: list[SyncObject]) -> None:
        by_home = defaultdict(list)
        for info in unused:
            by_home[info.home].append(info)
        for objects in by_home.values():
            for start in range(0, len(objects), MAX_FORGOTTEN):
                self._store.when_durable(partial(self._ask_home, objects[start : start + MAX_FORGOTTEN]))

    def _ask_home(self, objects: list[SyncObject]) -> None:
        numbers = tuple(info.object for info in objects)
        self.on_forget(Forget(objects[0].home, partial(self._home_answered, objects), numbers))

    def _home_answered(self, objects: list[SyncObject], result: Forgotten | None) -> None:
        """Delete the forgotten names.  A lock whose home is lost stays lost: it may have been held."""
        if result and not covers(before := self._forgotten.get(0, ()), result.time):
            self._forgotten[0] = join(before, result.time)
        for info in objects:
            if self._destroying.pop(info.object, False) or (result and info.object not in result.kept):
                self._delete(info)
            elif result and info.kind in ("barrier", "rwlock"):
                self._kept.add(info.object)
        for then in [then for info in objects for then in self._waiting.pop((info.kind, info.name))]:
            then()
        self._forget_unused(info.value for info in objects if info.kind == "condition")

    def _delete(self, info: SyncObject) -> None:
        self._store.sync.delete_sync(info.object)
        self._kept.discard(info.object)
        if info.kind == "condition":
            self._conditions[info.value].remove(info.object)
            if not self._conditions[info.value]:
                del self._conditions[info.value]

    # -- destroying --------------------------------------------------------------------------------------

    def destroy(self, _worker: WorkerId, body: control.DestroySync, answer: Answer) -> None:
        """Destroy an atomic, an event or a semaphore, and answer once its name is free."""
        info, finished = self._store.sync.find_sync(body.number), partial(answer, meta.Finished())
        if info is not None and info.kind not in DESTROYABLE_KINDS:
            raise UsageError(f"cannot destroy {info.kind} {info.name!r}: it ends once no worker has it open")
        if info is not None and info.object not in self._destroying:
            self._destroy(info)
        if info is None or not self._defer(info, finished):
            finished()

    def _destroy(self, info: SyncObject) -> None:
        """Close an object on all nodes first.  With replicas, a late CREATE would otherwise revive it."""
        self._destroying[info.object] = True
        self._waiting.setdefault((info.kind, info.name), [])
        self._announcer.announce(MetaKind.SYNC_DROP, partial(self._ask_home, [info]), number=info.object)
