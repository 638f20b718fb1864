"""The coordinator: creates and destroys regions, heaps and synchronization objects, and assigns ranks.

It runs in the manager that was started without ``--join``, and records its decisions in the metadata store.
A request to create a region completes once every node has added the region.  A request to destroy one
completes once no worker can access its pages.

With etcd, another node can succeed it.  The successor finishes the drops that were under way and undoes the
unfinished creations; the nodes then repeat their unanswered questions.
"""

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from dsm.base.limits import MAX_CONTROL_BYTES
from dsm.base.types import RegionInfo, RegionOptions, RetiredRegion
from dsm.errors import DSMError, NotPermittedError, Status, UnknownNameError, UsageError
from dsm.manager.coordinator.answers import AnswerBook
from dsm.manager.coordinator.awaited_regions import AwaitedRegions
from dsm.manager.coordinator.host_barrier import RollCall
from dsm.manager.coordinator.interface import Answer, QuestionHandler, Regions, WorkerId, refusal
from dsm.manager.coordinator.joining import Admission
from dsm.manager.coordinator.ranks import JobRanks
from dsm.manager.coordinator.retirement import Retirement
from dsm.manager.coordinator.sync_names import SyncNames
from dsm.manager.events import Event, countdown
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers import validation
from dsm.manager.peers.acceptor import PeerAcceptor
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import Announcer
from dsm.protocol.memory.arenas import is_packable
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import heaps
from dsm.protocol.wire.monitoring import administration
from dsm.system.loop import CallLater


class Coordinator:
    """Makes the decisions that only one node of the cluster may make.

    Parameters
    ----------
    store
        Records members, regions, heaps, objects and ranks.
    members
        Links and live nodes.
    acceptor
        Accepts the connections of joining nodes.
    call_later
        Schedules a callback on the event loop.
    ranks
        Number of ranks in the job; 0 without a launcher.
    largest_region
        Maximum size of one region in bytes, which depends on the address range.
    replicas
        Default number of backups.
    """

    def __init__(
        self,
        store: MetadataStore,
        members: Membership,
        acceptor: PeerAcceptor,
        call_later: CallLater,
        ranks: int,
        largest_region: int,
        replicas: int = 0,
    ) -> None:
        self._store = store
        self._members = members
        self._announcer = Announcer(members, store)
        self._answers = AnswerBook(store)
        self.ranks = JobRanks(store, self._announcer, ranks)
        self.sync_names = SyncNames(store, self._announcer)
        self._roll_call = RollCall(self.ranks, ranks, store.nodes)
        #: Regions that at least one node has yet to add.
        self._announcing = store.records("announcing", dict[int, bool])
        #: Region that is not filled yet -> the worker that created it and is filling it.
        self._creators = store.records("creators", dict[int, WorkerId])
        #: Region that cannot be opened yet -> the callbacks that answer the workers waiting to open it.
        self._unready: dict[int, list[Answer]] = {number: [] for number in self._creators}
        #: Heaps that at least one node has yet to drop.
        self._dropping_heaps = store.records("dropping-heaps", dict[int, bool])
        self._retirement = Retirement(store, self._announcer, call_later)
        self._awaited = AwaitedRegions(call_later)
        #: Extent without a heap -> the worker that allocates blocks in it.  The extent is destroyed when that
        #: worker exits.
        self._extent_owners = store.records("extent-owners", dict[int, WorkerId])
        is_unready = self._creators.__contains__
        self.regions = Regions(self._create, self._destroy, self._when_ready, is_unready, call_later)
        self.largest_region = largest_region
        self.on_region_destroyed: Event[RegionInfo] = Event()
        #: Workers have left or died.  The argument returns whether a worker is among them.
        self.on_workers_gone: Event[Callable[[WorkerId], bool]] = Event()
        admission = Admission(
            store, members, acceptor, call_later, ranks, lambda: self.ranks.missing, self._node_lost
        )
        companies = self.companies = admission.companies
        self._replicas = replicas
        #: Handlers by type of question.
        self._questions: dict[type, QuestionHandler] = {
            control.CreateRegion: self._create_region,
            control.OpenRegion: self._open_region,
            control.RegionReady: self._region_ready,
            control.DestroyRegion: self._destroy_region,
            control.OpenSync: self.sync_names.open,
            control.CloseSync: self.sync_names.close,
            control.DestroySync: self.sync_names.destroy,
            heaps.OpenHeap: self._open_heap,
            heaps.FindHeap: self._find_heap,
            heaps.DestroyHeap: self._destroy_heap,
            meta.TakeRank: self._take_rank,
            meta.ReleaseRank: _command(lambda worker, it: self.ranks.release(worker, it.finished)),
            meta.RankDied: self._rank_died,
            meta.ReserveRank: _command(lambda worker, it: self.ranks.reserve(it.rank, worker)),
            meta.HostReport: self._roll_call.report,
            meta.WorkerGone: self._worker_gone,
            meta.BackupsFilled: _command(lambda _, it: companies.filled(it.company, it.term)),
            administration.AddBackup: _command(lambda _, it: companies.add_backup(it.company, it.node)),
            administration.RemoveBackup: _command(lambda _, it: companies.remove_backup(it.company, it.node)),
            administration.DrainNode: self._drain,
            administration.CancelDrain: _command(lambda worker, _: companies.cancel_drain(worker[0])),
            control.ListInventory: self._list_inventory,
            control.ListRegions: self._list_named,
            control.FindUnguarded: self._find_destroyed,
            control.AwaitAddresses: self._await_addresses,
            control.LocateNode: self._locate,
            control.CountWorkers: self._count_workers,
        }
        members.on(MetaKind.ASK, self._asked)

    def take_over(self) -> None:
        """Announce this node as the coordinator, and complete or undo what its predecessor had begun."""
        store = self._store
        drops, unannounced = sorted(self._dropping_heaps), sorted(self._announcing)
        retired = list(store.regions.retired_regions())
        dead = sorted(set(range(store.next_node())) - set(store.nodes()))
        self.sync_names.take_over(lambda: self._members.expel(dead))
        done = countdown(len(drops) + len(retired) + 1, self._answers.resume)
        self.ranks.announce(done)
        for number in drops:
            self._drop_heap(number, done)
        for region in retired:
            self._retirement.begin(region, done)
        for number in reversed(unannounced):  # an arena ends with its last region
            if store.regions.has_region(number):
                self._destroy(number, lambda: None)

    def close(self) -> None:
        """Close the metadata store."""
        self._store.close()

    # -- questions ---------------------------------------------------------------------------------------

    def add_questions(self, handlers: dict[type, QuestionHandler]) -> None:
        """Let a service answer further types of questions."""
        self._questions |= handlers

    def ask(self, node: int, ask: meta.WorkerQuestion, answer: Answer) -> None:
        """Handle a request from a worker of `node`: call ``answer(reply)`` once, immediately or later.

        The reply is `Failed` if the request is refused.
        """

        def send(reply: meta.Reply) -> None:
            # A repeated answer can be out of date, and nodes cannot tell that for a packed region.
            region = reply.region if isinstance(reply, meta.KnownRegion) else None
            if region and region.arena and not self._store.regions.has_region(region.region):
                why = f"region {region.region} was destroyed while it was being opened; try again"
                reply = control.Failed(Status.CLOSED, why)
            answer(reply)

        self._answers.execute(node, ask, partial(self._handle, node, ask), send)

    def _handle(self, node: int, ask: meta.WorkerQuestion, answer: Answer) -> None:
        try:
            self._questions[type(ask.body)]((node, ask.worker), ask.body, answer)
        except DSMError as error:
            answer(refusal(error))

    def _asked(self, link: Any, request: int, ask: meta.WorkerQuestion) -> None:
        validation.question(ask)

        def answer(reply: meta.Reply) -> None:
            if not link.closed:
                self._members.send(link, MetaKind.REPLY, meta.CoordinatorAnswer(reply), request)

        self.ask(link.node, ask, answer)

    def _create_region(self, worker: WorkerId, body: control.CreateRegion, answer: Answer) -> None:
        if body.options.use == "lease":
            raise UsageError('cannot create a region with use="lease": it needs keys. Use node.lease().')
        self._create(worker, body.options, body.ready, answer, body.address)

    def _open_region(self, worker: WorkerId, body: control.OpenRegion, answer: Answer) -> None:
        if body.timeout_s != 0 and isinstance(body.key, str) and not self._is_ready(body.key):
            self._awaited.add(body.key, worker, body.timeout_s, answer)
            return
        region = self._store.regions.find_region(body.key)
        _refuse_lease(region.options)
        if body.is_helper and region.region not in self._announcing:
            answer(meta.KnownRegion(region, False))
        else:
            self._when_ready(region, answer)

    def _region_ready(self, _worker: WorkerId, body: control.RegionReady, answer: Answer) -> None:
        self._creators.pop(body.region, None)
        self._store.regions.mark_ready(body.region)
        self._settle(body.region)
        answer(meta.Finished())

    def _destroy_region(self, worker: WorkerId, body: control.DestroyRegion, answer: Answer) -> None:
        region = self._store.regions.find_region(body.key)
        if self._creators.get(region.region) != worker:
            _refuse_lease(region.options)
        if region.options.use == "arena":
            raise UsageError(f"cannot destroy region {region.region}: it holds other arrays. Destroy those")
        if body.unless_protected and region.options.writer is not None:
            raise NotPermittedError(f"cannot destroy {body.key!r}: only rank {region.options.writer} may")
        if worker[1] >= 0 and region.options.use == "extent" and region.options.heap is not None:
            raise UsageError(
                f"cannot destroy region {region.region}: it belongs to heap {region.options.heap!r} and may "
                "hold other blocks. Free a single block with heap.free(), or destroy the whole heap with "
                "heap.destroy()."
            )
        self._destroy(region.region, lambda: answer(meta.Finished()))

    def _await_addresses(self, _worker: WorkerId, body: control.AwaitAddresses, answer: Answer) -> None:
        self._retirement.when_room(body.nbytes, lambda: answer(meta.Finished()))

    def _find_destroyed(self, _worker: WorkerId, body: control.FindUnguarded, answer: Answer) -> None:
        answer(control.RegionsRetired([it for it in body.regions if not self._store.regions.has_region(it)]))

    def _open_heap(self, _worker: WorkerId, body: heaps.OpenHeap, answer: Answer) -> None:
        answer(heaps.FoundHeap(*self._store.regions.open_heap(body.options, body.given)))

    def _find_heap(self, _worker: WorkerId, body: heaps.FindHeap, answer: Answer) -> None:
        answer(heaps.FoundHeap(self._store.regions.find_heap(body.key), False))

    def _destroy_heap(self, _worker: WorkerId, body: heaps.DestroyHeap, answer: Answer) -> None:
        """Destroy a heap and its regions, after every node has stopped adding regions to it."""
        regions = self._store.regions.destroy_heap(body.heap)
        done = countdown(len(regions) + 1, lambda: answer(meta.Finished()))
        self._drop_heap(body.heap, done)
        for region in regions:
            self._destroy(region.region, done)

    def _drop_heap(self, number: int, done: Callable[[], None]) -> None:
        def dropped() -> None:
            del self._dropping_heaps[number]
            done()

        self._dropping_heaps[number] = True
        self._announcer.announce(MetaKind.HEAP_DROP, dropped, number=number)

    def _take_rank(self, worker: WorkerId, body: meta.TakeRank, answer: Answer) -> None:
        self.ranks.take(body.rank, worker, body.forked, answer)

    def _rank_died(self, _worker: WorkerId, body: meta.RankDied, answer: Answer) -> None:
        if body.rank not in self.ranks.missing:
            self.ranks.cancel_reservation(body.rank, body.node, body.finished)
        answer(meta.Finished())

    def _worker_gone(self, worker: WorkerId, body: meta.WorkerGone, answer: Answer) -> None:
        lost = (worker[0], body.worker)
        self._workers_lost(lambda each: each == lost)
        self.ranks.remove_workers(lambda each: each == lost, body.finished)
        self.on_workers_gone(lambda each: each == lost)
        answer(meta.Finished())

    def _list_named(self, _worker: WorkerId, body: control.ListRegions, answer: Answer) -> None:
        room = _AnswerRoom()
        regions = list(takewhile(room.fits, self._store.regions.list_regions(after=body.after)))
        answer(control.RegionList(regions, room.is_full))

    def _list_inventory(self, _worker: WorkerId, after: control.ListInventory, answer: Answer) -> None:
        store, room = self._store, _AnswerRoom()
        fits, later = room.fits, store.regions.list_regions(named_only=False, after=after.region)
        regions = list(takewhile(fits, (it for it in later if it.options.name or it.options.heap)))
        records = [it for it in store.regions.list_heaps() if it.number > after.heap and fits(it)]
        atomics = [
            it
            for it in store.sync.list_sync()
            if it.kind == "atomic" and it.object > after.atomic and fits(it)
        ]
        answer(control.Inventory(regions, records, atomics, room.is_full))

    def _locate(self, _worker: WorkerId, body: control.LocateNode, answer: Answer) -> None:
        live = {each.node: each.address for each in self._store.members() if each.node in self._members.nodes}
        answer(control.NodeAddress(live.get(body.node, "")))

    def _count_workers(self, _worker: WorkerId, _body: control.CountWorkers, answer: Answer) -> None:
        answer(control.WorkerCount(len(self.ranks.workers), self.ranks.dead()))

    # -- administration ----------------------------------------------------------------------------------

    def _drain(self, _worker: WorkerId, body: administration.DrainNode, answer: Answer) -> None:
        if body.node == self._members.node and not self._members.etcd:
            raise UsageError(
                f"cannot drain node {body.node}: it has the only copy of the metadata. Start the cluster "
                "with --metadata etcd"
            )
        self.companies.drain(body.node, lambda: answer(meta.Finished()))

    # -- regions -----------------------------------------------------------------------------------------

    def _create(
        self, creator: WorkerId, options: RegionOptions, ready: bool, answer: Answer, address: int = 0
    ) -> None:
        """Create a region, or open the existing region with that name.

        If `ready` is false, the creator must fill the region before other workers can open it.
        """
        if options.replicas is None:
            is_array = options.use == "array"
            options = replace(
                options, replicas=self._replicas if is_array else self._store.group_config().replicas
            )
        is_checked = self._members.checks_races and options.consistency == "release"
        may_pack = is_packable(options) and not is_checked
        region, created = self._store.regions.create_region(
            options, self._store.nodes(), ready, address, may_pack
        )
        if not created:
            self._when_ready(region, answer)
            return
        number = region.region
        if not ready or (region.arena and not self._store.regions.has_region(number, ready=True)):
            self._creators[number] = creator
        if options.use == "extent" and options.heap is None:
            self._extent_owners[number] = creator
        self._announce(region, answer)

    def _announce(self, region: RegionInfo, answer: Answer) -> None:
        """Answer the creator of a region once every node has added it, or its arena."""
        number = region.region

        def announced() -> None:
            if number in self._announcing:
                del self._announcing[number]
                answer(meta.KnownRegion(region, True, bool(region.arena) and number in self._creators))
                self._settle(number)
            else:
                answer(_destroyed(region))

        def added() -> None:
            # Once the region is destroyed, more nodes may join than replicas allow.
            replicas = region.options.replicas if number in self._announcing else 0
            self.companies.require(replicas or 0, announced)

        def failed(reply: control.Failed) -> None:
            if number in self._announcing:  # no node has added it, so its addresses are already free
                self._store.regions.free_region(_retired(self._store.regions.destroy_region(number)))
            for waiting in (answer, *self._forget(number)):
                waiting(reply)

        def arena_settled(reply: meta.Reply) -> None:
            if isinstance(reply, control.Failed):
                failed(reply)
            else:
                announced()

        self._unready[number] = []
        self._announcing[number] = True
        if not region.arena:
            self._announcer.announce(
                MetaKind.REGION_ADD, added, region, failed=lambda error: failed(refusal(error))
            )
        elif (
            self._store.regions.count_packed(region.arena, most=2) == 1
        ):  # an arena is never empty, so it is new
            self._announce(self._store.regions.find_region(region.arena), arena_settled)
        else:
            self._when_ready(self._store.regions.find_region(region.arena), arena_settled)

    def _is_ready(self, name: str) -> bool:
        try:
            return self._store.regions.find_region(name).region not in self._unready
        except UnknownNameError:
            return False

    def _when_ready(self, region: RegionInfo, answer: Answer) -> None:
        """Answer with a region once every node has added it and its creator has filled it."""
        waiting = self._unready.get(region.region)
        if waiting is None:
            answer(meta.KnownRegion(region, False))
        else:
            waiting.append(answer)

    def _settle(self, number: int) -> None:
        """Answer the workers that are waiting to open a region, if it is ready."""
        if number in self._announcing or number in self._creators or number not in self._unready:
            return
        region = self._store.regions.find_region(number)
        for answer in self._unready.pop(number):
            answer(meta.KnownRegion(region, False))
        self._awaited.region_ready(region)

    def _forget(self, number: int) -> list[Answer]:
        """Forget a destroyed region; return the callbacks of the workers that are waiting to open it."""
        self._creators.pop(number, None)
        self._extent_owners.pop(number, None)
        self._announcing.pop(number, None)
        return self._unready.pop(number, [])

    def _destroy(self, number: int, done: Callable[[], None]) -> None:
        region = self._store.regions.destroy_region(number)
        self.on_region_destroyed(region)
        for answer in self._forget(number):
            answer(_destroyed(region))
        self._retirement.begin(_retired(region), done)
        if region.arena and not self._store.regions.count_packed(region.arena, most=1):
            self._destroy(region.arena, lambda: None)

    def unready(self) -> list[tuple[RegionInfo, WorkerId | None]]:
        """Return the regions that cannot be opened yet, each with the worker that is filling it."""
        return [
            (self._store.regions.find_region(number), self._creators.get(number)) for number in self._unready
        ]

    # -- losses ------------------------------------------------------------------------------------------

    def _node_lost(self, node: int) -> None:
        self.on_workers_gone(lambda each: each[0] == node)
        self._announcer.node_lost(node)
        self._workers_lost(lambda each: each[0] == node)
        self.ranks.remove_node(node)
        self._answers.remove_node(node)
        self._roll_call.remove_node(node)
        self.sync_names.remove_node(node)

    def _workers_lost(self, lost: Callable[[WorkerId], bool]) -> None:
        """Destroy the regions that lost workers were filling, and the extents that they owned."""
        self._awaited.remove_workers(lost)
        self.sync_names.review_kept()
        of_each = {**self._creators, **self._extent_owners}
        for number, worker in of_each.items():
            if lost(worker):
                self._destroy(number, lambda: None)


class _AnswerRoom:
    """Limits the size of a list in an answer.  The worker requests the rest separately."""

    def __init__(self) -> None:
        self._bytes = 0
        self.is_full = False

    def fits(self, item: object) -> bool:
        is_first = not self._bytes
        self._bytes += len(control.encode(item))
        self.is_full = self._bytes > MAX_CONTROL_BYTES // 2 and not is_first
        return not self.is_full


def _command(execute: Callable[[WorkerId, Any], None]) -> QuestionHandler:
    """Return the handler of a question that is finished once ``execute(worker, question)`` returns."""

    def handle(worker: WorkerId, question: object, answer: Answer) -> None:
        execute(worker, question)
        answer(meta.Finished())

    return handle


def _retired(region: RegionInfo) -> RetiredRegion:
    return RetiredRegion(region.region, region.address, region.size, region.arena)


def _refuse_lease(options: RegionOptions) -> None:
    """Raise `NotPermittedError` if the region is a lease, because access to a lease requires its key."""
    if options.use == "lease":
        raise NotPermittedError(
            "cannot open or destroy this region: it is a lease. Use node.open_lease(token) and "
            "Lease.release() instead"
        )


def _destroyed(region: RegionInfo) -> control.Failed:
    name = region.region if region.options.name is None else repr(region.options.name)
    return control.Failed(
        Status.CLOSED,
        f"region {name} was destroyed before it was filled: its creator died, or another process destroyed "
        "it. Create it again.",
    )
