"""Installs locks, barriers and the other synchronization objects."""

from collections.abc import Callable
from functools import partial

from dsm._native import OP_NO_REPLY, lib
from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.sync.channels import install_channels
from dsm.manager.sync.local_barriers import OP_GATHERED, LocalBarriers
from dsm.manager.sync.open_objects import OpenObjects
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.round_buffers import RoundBuffers
from dsm.manager.sync.router import Sync
from dsm.manager.workers.job import Job
from dsm.manager.workers.session import WorkerSession, relay
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.calls import Op
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.membership import MetaKind


def install_sync(
    core: Core,
    role: CoordinatorRole,
    job: Job,
    pages: PageDriver,
    release: ReleaseDriver,
    residency: ResidencyDriver,
) -> Sync:
    """Serve the calls of this node's threads and of other nodes."""
    members, wake = core.members, pages.waiters.wake
    sync = Sync(
        members.node,
        members.links,
        wake,
        core.loop.call_later,
        Ordering(pages.engine.fence, release, pages.updates),
        core.timeout_ticks,
        pages.replicator,
        core.settings.host_failure_grace,
        members.reach,
    )
    local_barriers = LocalBarriers(core.node_fd, pages.updates)
    _add_fast_paths(core, local_barriers, sync)
    install_channels(core)
    _add_lifetimes(core, sync, local_barriers.round_buffers)
    role.on_forget.subscribe(sync.forget)

    def cancel(op: int, number: int, slot: int, b: int, c: int, waiter: int, worker: int) -> None:
        """Cancel another call of the same worker, or its page fault."""
        target = worker << SLOT_BITS | slot
        if residency.withdraw(lambda other: other == target):
            wake(target, Status.CANCELLED)
        elif not sync.cancel(target, number):
            pages.cancel(target)
        wake(waiter, Status.OK)

    def add_object(described: SyncObject, done: Callable[[], None]) -> None:
        sync.create_announced(described)
        done()

    def ranks_missing(ranks: meta.Ranks, done: Callable[[], None]) -> None:
        sync.set_missing_ranks(ranks.missing)
        done()

    def review_fence() -> None:
        lib.dsm_control_block_set_vector_times(core.control_block.native, bool(pages.engine.fence.checked))
        sync.barriers.review()

    for op in Op:
        if op >= Op.LOCK_ACQUIRE and op != Op.CANCEL:
            pages.handle_calls({op: sync.call, op | OP_NO_REPLY: sync.post})
    pages.handle_calls({Op.CANCEL: cancel, OP_GATHERED: sync.barriers.gathered})
    core.inbox.families[Family.SYNC] = sync.message
    members.on_announcement(MetaKind.SYNC_ADD, add_object)
    members.on_announcement(MetaKind.RANKS, ranks_missing)
    members.on_epoch.subscribe(sync.set_epoch)
    members.on_epoch.subscribe(lambda _: review_fence())
    members.on_node_lost.subscribe(sync.remove_node)
    pages.events.on_fence_changed.subscribe(review_fence)
    pages.replicator.on_enabled.append(
        lambda: lib.dsm_control_block_set_replicated(core.control_block.native)
    )
    for event in (job.on_retired, core.sessions.on_gone):
        event.subscribe(lambda it: sync.remove_worker(it.worker, it.rank, died=not it.left))
    core.on_tick.subscribe(sync.expire_calls)
    return sync


def _add_lifetimes(core: Core, sync: Sync, round_buffers: RoundBuffers) -> None:
    objects = OpenObjects(sync, core.coordinator.ask, core.loop.call_later)
    destructions = partial(lib.dsm_control_block_destructions, core.control_block.native)

    def open_object(session: WorkerSession, number: int, body: control.OpenSync) -> None:
        def replied(reply: meta.Reply) -> None:
            if isinstance(reply, meta.FoundSync):
                info, place = reply.object, round_buffers.places.get(reply.object.object)
                offset = place.offset if place else None
                session.answer(number, control.SyncOpened(info, destructions(info.object, 0), offset))
            else:
                session.refuse(number, reply)

        objects.open(session.worker, body, replied)

    def close_objects(session: WorkerSession, number: int, body: control.CloseSync) -> None:
        core.loop.dispatch_posted()  # the worker's last releases come first
        objects.close(session.worker, body.numbers)
        session.answer(number, control.Done())

    def destroy_object(number: int, done: Callable[[], None]) -> None:
        destructions(number, 1)
        objects.destroy(number, done)

    core.sessions.on(control.OpenSync, open_object)
    core.sessions.on(control.CloseSync, close_objects)
    core.sessions.on(control.DestroySync, partial(relay, core.coordinator, meta.Finished))
    core.sessions.on_gone.subscribe(lambda it: objects.remove_worker(it.worker))
    core.members.on_announcement(MetaKind.SYNC_DROP, destroy_object)


def _add_fast_paths(core: Core, local_barriers: LocalBarriers, sync: Sync) -> None:
    sync.start(local_barriers)
    if core.paths.enabled:
        core.paths.add(sync.delegation.start(core.node_fd))
        core.loop.before_wait.append(sync.delegation.delegate)
    core.paths.add(local_barriers.path)
