"""Drives the coherence engine of this node: reports events to it, and carries out the effects that it
returns.

`perform` carries out the effects strictly in the engine's order.  Most faults never get here, because
the manager's wait serves them in C (`fast_path`).
"""

import itertools
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from dsm._native import (
    EVENT_WORDS,
    OP_ANNOUNCE,
    OP_DONE,
    OP_FAULT_READ,
    OP_FAULT_WRITE,
    OP_NO_REPLY,
    ffi,
    lib,
)
from dsm.base.fast_paths import Obstacle
from dsm.base.types import RegionInfo
from dsm.errors import LimitError, Status
from dsm.manager.core import Core
from dsm.manager.events import Event
from dsm.manager.pages.fast_path import FastPages
from dsm.manager.pages.payloads import Payloads
from dsm.manager.pages.reclaimer import Reclaimer
from dsm.manager.pages.updates import RACED, STALE, start_updates
from dsm.manager.pages.waiters import NO_WAITER, SLOT_BITS, Waiters
from dsm.manager.storage import resources
from dsm.manager.storage.access import WorkerAccess
from dsm.manager.storage.backup_pages import BackupPages
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.source_file import SourceReader
from dsm.manager.storage.spill_maps import SpillDisk
from dsm.protocol.coherence.base import NodeQueries
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import (
    Discard,
    Effect,
    Fill,
    Lower,
    LowerRuns,
    Message,
    Raise,
    Runs,
    Send,
    SendPages,
    SetExpiry,
    Wake,
    WhenSafe,
)
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.replication.pages.service import BackupBatchService
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.header import pack_coherence
from dsm.system.log import logger

#: Pause between freeing two parts of a large region, so that the loop can do other work.
_FREE_PAUSE_NS = 1_000_000
#: The shortest wait for a woken thread to map its page.  A retry can take longer than the engine's delay, and
#: a manager that never sleeps would keep that thread from running.
_MAPPING_PAUSE_NS = 40_000
#: Bounds for the size at which a spilling node starts a backup batch.
_MIN_BACKUP_BATCH_BYTES, _MAX_BACKUP_BATCH_BYTES = 4 << 20, 64 << 20

#: ``handler(op, object, a, b, c, waiter, worker)`` handles a call that a worker's thread posted.
CallHandler = Callable[[int, int, int, int, int, int, int], None]


class MemoryGate(Protocol):
    """Delays the work that needs memory; see `ResidencyDriver`."""

    def fault(self, region: int, page: int, write: bool, waiter: int, ip: int, thread: int) -> None:
        """Call `PageDriver.fault` once there is room."""

    def observe(self, effects: list[Effect]) -> None:
        """Account for effects."""


class RegionEvents:
    """Changes to this node's regions.  An integer argument is the region's number.

    The driver reports its own changes.  The handlers of the coordinator's announcements call `on_ending` and
    `on_fence_changed`.
    """

    def __init__(self) -> None:
        #: The region has a source file, which has not been read yet.
        self.on_loaded: Event[int, SourceReader] = Event()
        self.on_added: Event[int] = Event()
        #: The coordinator has announced the end of the region, which workers can still access.
        self.on_ending: Event[int] = Event()
        #: Before and after the engine drops the region.
        self.on_dropping: Event[int] = Event()
        self.on_dropped: Event[int] = Event()
        #: The set of regions that releases and acquires cover may have changed.
        self.on_fence_changed: Event[[]] = Event()


class PageDriver:
    """Drives the coherence engine of one node.

    Parameters
    ----------
    core
        The node's control block, links and settings.
    replicator
        Knows the leaders, and when recorded changes are safe.
    """

    def __init__(self, core: Core, replicator: Replicator) -> None:
        control_block, links = core.control_block, core.members.links
        queries = NodeQueries(replicator.leader, replicator.is_lost, self._time_in_faults)
        self.engine = Engine(core.members.node, core.timeout_ticks, queries, control_block.sync_count)
        self.replicator = replicator
        #: Number of worker events that no fast path has handled.
        self.python_events = 0
        #: Callbacks that are due once the effects have been performed.
        self._due: list[Callable[[], None]] = []
        self.access = WorkerAccess(control_block, self._lowered)
        self.frames: dict[int, Frames] = {}
        #: The directory of ``--spill``; None if frames and backups are in memory.
        self.spill = core.settings.spill_directory
        self._disk = SpillDisk(self.spill) if self.spill else None
        self.backups = BackupPages(self.frames, self._disk) if self._disk else None
        self._backup_batch_bytes = _MAX_BACKUP_BATCH_BYTES
        new_contents = self.backups.backup_store_contents if self.backups else None
        self._call_later, self._shut_down = core.loop.call_later, core.members.shut_down
        self._warn = core.sessions.warn
        #: Epoch of the cluster, which goes into every header.
        self.epoch = 0
        self.links = links
        #: Returns the link for sending to a node; see `Messenger.reach`.
        self.reach = core.members.reach
        self._control_block = control_block
        self.payloads = Payloads(self.engine, self.frames)
        self.fast = FastPages(self.engine, self.access, links, self.perform, core.paths)
        self.updates = self.engine.updates = start_updates(
            self.engine.node, core.paths, self.frames, self.access, self._prepare_frames
        )
        self.backup_batches = BackupBatchService(self.engine, replicator, self.run, self.soon, new_contents)
        self._reclaimer = Reclaimer(self.engine, self.frames)
        #: What to do once the workers have lost access to a destroyed region or to closed sections, by a
        #: negative token.
        self._drops: dict[int, Callable[[], None]] = {}
        self._numbers = itertools.count(1)
        #: Set while the regions may exceed the memory limit.
        self.gate: MemoryGate | None = None
        self.waiters = Waiters(control_block)
        self.events = RegionEvents()
        self._performing = False
        self._calls: dict[int, CallHandler] = {}
        self._past_invalidations = 0
        self._effects: dict[type, Callable[[Any], None]] = {
            Send: self._send,
            SendPages: self._send_pages,
            Lower: self._lower,
            LowerRuns: self._lower_runs,
            Fill: self._fill,
            Raise: self._raise,
            SetExpiry: self._set_expiry,
            Wake: self.waiters.finish,
            Discard: self._reclaimer.discard,
            WhenSafe: self._when_safe,
        }

    def handle_calls(self, handlers: Mapping[int, CallHandler]) -> None:
        """Set the handlers of some operations that workers call."""
        self._calls.update(handlers)

    def handle_effects(self, handlers: Mapping[type, Callable[[Any], None]]) -> None:
        """Set the functions that carry out some types of effects."""
        self._effects.update(handlers)

    def set_epoch(self, epoch: int) -> None:
        """Put a new epoch into all later messages."""
        self.epoch = epoch

    def _prepare_frames(self, frames: Frames, page: int, count: int, is_untouched: bool) -> None:
        """Fill frames that no node has, or get others ready for the update protocol."""
        number = frames.region.region
        if is_untouched:
            frames.fill(page, count)
            for first, contents in self.backup_batches.backup_stores.stored(number, page, count):
                frames.write(first, memoryview(contents))
        else:
            frames.view(page, count)  # restores shed frames, and reserves space on disk
        if self.gate:
            self.gate.observe([Fill(number, page, count)])
            self.updates.interrupt()

    def set_gate(self, gate: MemoryGate | None) -> None:
        """Start or stop passing the work that needs memory through a gate."""
        self.gate = gate

    def set_obstacle(self, number: int, obstacle: Obstacle, is_present: bool) -> None:
        """Turn fast paths of a region off or on again."""
        region = self.engine.regions[number]
        if is_present != (obstacle in region.obstacles):
            region.set_obstacle(obstacle, is_present)
            self.describe_to_c(number)

    def describe_to_c(self, number: int) -> None:
        """Tell C which paths of a region are off, whether it is gated, and where its frames are."""
        region, frames = self.engine.regions[number], self.frames[number]
        self.access.tables[number].set_paths_off(region.paths_off)
        native = region.native
        if not isinstance(region, UpdateRegion):
            native.tables = self.access.tables[number].native
            native.frames, native.send_fd = frames.address, frames.send_fd
        native.paths_off, native.is_gated = region.paths_off, self.engine.is_gated(number)
        native.frames_fd = frames.direct_fd

    # -- regions -----------------------------------------------------------------------------------------

    def add_region(self, region: RegionInfo) -> None:
        """Start managing the pages of a region, unless this node already manages them.

        Raises
        ------
        LimitError
            The system refuses to provide the descriptors or memory that the region needs.
        """
        if region.region not in self.frames:
            try:
                resources.check_region(region, self.engine.node)
                frames = self.frames[region.region] = Frames(region, self._disk)
                try:
                    self.access.add_region(frames)
                    self.engine.add_region(region)
                except BaseException:
                    self.engine.drop_region(region.region)
                    self.access.drop_region(region.region)
                    self.frames.pop(region.region).close()
                    raise
            except (OSError, MemoryError) as error:
                reason = resources.region_shortage(
                    region, self.engine.node, len(self.frames), error, self.spill
                )
                raise LimitError(reason) from None
            self.set_obstacle(region.region, "disabled", not self.fast.is_on)
            self.set_obstacle(region.region, "spilled", frames.on_disk)
            self.describe_to_c(region.region)
            if frames.source:
                native = self.engine.regions[region.region].native
                frames.source.on_failed.subscribe(partial(setattr, native, "has_failed", True))
                self.events.on_loaded(region.region, frames.source)
            self.perform()
            self.events.on_added(region.region)
            name = region.options.name
            logger.info("region %d (%s): %d bytes", region.region, name or "anonymous", region.size)

    def drop_region(self, number: int, done: Callable[[], None]) -> None:
        """Destroy a region on this node; call `done()` when no worker can access its pages."""
        frames = self.frames.pop(number, None)
        if frames is None:
            done()
            return
        self.events.on_dropping(number)
        self.payloads.drop_region(number)
        self._past_invalidations += self.engine.regions[number].dropped_copies
        self.engine.drop_region(number)
        self.perform()
        self.events.on_dropped(number)
        if self.backups:
            self.backups.drop_region(number)

        def free() -> None:
            logger.info("region %d was destroyed", number)
            self.access.drop_region(number)
            self._reclaimer.close(frames)
            done()

        token = -next(self._numbers)
        self._drops[token] = free
        self.access.lower(number, 0, frames.region.pages, 0, token)

    def unmap(self, region: int, runs: Runs, done: Callable[[], None]) -> None:
        """Call `done()` when no worker can access these pages, whose sections are closed."""
        token = -next(self._numbers)
        self._drops[token] = done
        self.access.unmap(region, runs, token)

    # -- events from workers and nodes -------------------------------------------------------------------

    def posted(self, words: list[int]) -> None:
        """Handle the faults and calls that threads of this node's workers have posted."""
        self.python_events += len(words) // EVENT_WORDS
        for at in range(0, len(words), EVENT_WORDS):
            worker, slot, op, number, a, b, c, ip = words[at : at + EVENT_WORDS]
            if op in (OP_FAULT_READ, OP_FAULT_WRITE):
                if self.gate is None:
                    self.fault(number, a, op == OP_FAULT_WRITE, worker << SLOT_BITS | slot, worker, ip)
                else:
                    self.gate.fault(number, a, op == OP_FAULT_WRITE, worker << SLOT_BITS | slot, ip, b)
            elif op == OP_DONE:
                self.access.acknowledged(worker, a)
            elif op == OP_ANNOUNCE:  # only C serves these; after OK, the worker announces its pages again
                self.waiters.wake(
                    worker << SLOT_BITS | slot, Status.OK if self.fast.is_on else Status.CANCELLED
                )
            elif op in self._calls:
                self._calls[op](op, number, a, b, c, worker << SLOT_BITS | slot, worker)
            elif not op & OP_NO_REPLY:  # a worker can write any number to its control block
                self.waiters.wake(worker << SLOT_BITS | slot, Status.USAGE)

    def fault(self, region: int, page: int, write: bool, waiter: int, worker: int, ip: int) -> None:
        """Fetch a page for a worker's thread that is waiting in a page fault."""
        frames = self.frames.get(region)
        if frames is None or page >= frames.region.pages:
            self.waiters.wake(waiter, Status.CLOSED if frames is None else Status.USAGE)
            return
        self.engine.fault(region, page, write, waiter, worker, ip, time.monotonic_ns())
        self.perform()

    def _time_in_faults(self, worker: int) -> int:
        """Return the time that a worker has spent in faults; 0 if it has left."""
        try:
            return self._control_block.statistics(worker)[0]["fault_ns"]
        except OSError:
            return 0

    def claim(self, region: int, page: int, count: int) -> None:
        """Prefetch pages without waiting, and for writing unless they would need twins."""
        found = self.engine.regions[region]
        write = not (isinstance(found, UpdateRegion) and found.tracks_changes)
        self.engine.prefetch(region, page, count, write, NO_WAITER, time.monotonic_ns())
        self.perform()

    def cancel(self, waiter: int) -> None:
        """Cancel the request of a thread that was interrupted while waiting."""
        self.engine.cancel(waiter, time.monotonic_ns())
        self.perform()

    def remove_worker(self, worker: int) -> None:
        """Drop the pending requests, page holds and access rights of a worker that has exited."""
        self.waiters.remove_worker(worker)
        self.engine.worker_gone(lambda waiter: waiter >> SLOT_BITS == worker, worker, time.monotonic_ns())
        self.access.remove_worker(worker)
        self.perform()

    def node_lost(self, node: int) -> None:
        """Recover from the death of another node."""
        self.engine.node_lost(node, time.monotonic_ns())
        self.perform()

    # -- time --------------------------------------------------------------------------------------------

    def age(self) -> None:
        """Advance the engine's timeout counter, and fail the requests that have timed out."""
        self.engine.age(time.monotonic_ns())
        self.perform()

    def tick(self, now: int) -> int | None:
        """Retry the revocations whose delay has passed; return the time of the next retry."""
        if self._disk and self.backup_batches.batcher.unrequested_bytes > self._backup_batch_bytes:
            self.when_saved(lambda: None)
        engine, status = self.engine, self.updates.status
        if status.is_stale:
            self._shut_down(STALE)
        elif status.has_dropped or (status.has_news and status.is_watched):
            self.run(lambda: self._due.extend(self.updates.poll()))
        if status.has_raced:
            for region, offset in self.updates.take_races().items():
                self._warn(RACED, self.frames[region].region.address + offset)
        deadline = engine.deadline
        if deadline is not None and deadline <= now:
            self.poll_applied()
            engine.tick(now)
            self.perform()
            deadline = engine.deadline
            if deadline is not None and engine.steps.unmapped():
                deadline = max(deadline, time.monotonic_ns() + _MAPPING_PAUSE_NS)
        has_shelves = self.backups is not None and self.backups.free_part()
        if self._reclaimer.has_work or has_shelves:
            if not any(link.sending for link in self.links.values()):  # ordering rule 6
                self._reclaimer.free()
            if has_shelves or self._reclaimer.has_steps:
                soon = now + _FREE_PAUSE_NS
                return soon if deadline is None else min(deadline, soon)
        return deadline

    def poll_applied(self) -> None:
        """Tell the engine which woken threads have mapped their page, so that its hold time can start."""
        lib.dsm_start_holds(self.engine.steps.native, self._control_block.native)

    # -- effects -----------------------------------------------------------------------------------------

    def perform(self) -> None:
        """Carry out the engine's effects until none are left.

        Carrying out an effect may immediately report a result to the engine.  Any new effects go to the end
        of the queue.
        """
        if self._performing:
            return
        engine = self.engine
        perform = self._effects
        self._performing = True
        try:
            while engine.effects:
                if self.gate is not None:
                    self.gate.observe(engine.effects)
                for effect in engine.take():
                    perform[type(effect)](effect)
        finally:
            self._performing = False
        if self.payloads.arriving:
            self.payloads.divert()
        while self._due:
            self._due.pop(0)()

    def _send(self, effect: Send) -> None:
        link = self.reach(effect.node)
        if link is not None:
            link.send(pack_coherence(effect.message, self.epoch))

    def _send_pages(self, effect: SendPages) -> None:
        message = effect.message
        frames = self.frames[message.region]
        frames.restore(message.page, message.count)
        read = frames.copy if effect.live else frames.view
        self.send_data(effect.node, message, read(message.page, message.count))

    def send_data(self, node: int, message: Message, payload: bytes | memoryview) -> None:
        """Send a `DATA` message, unless the link to `node` has closed."""
        link = self.reach(node)
        # Pages that waited for a backup batch can outlive their region.
        frames = self.frames.get(message.region)
        if link is None or frames is None or frames.failed:
            return
        pages = ffi.from_buffer("uint8_t[]", payload)
        length = lib.dsm_prepare_payload(self.engine.steps.native, message.count, pages, len(pages))
        link.send(pack_coherence(message, self.epoch, length), payload[:length])
        link.flush()

    def _lower(self, effect: Lower) -> None:
        self.access.lower(effect.region, effect.page, effect.count, effect.level, effect.token)

    def _lower_runs(self, effect: LowerRuns) -> None:
        self.access.lower_runs(effect.region, effect.runs, effect.level, effect.token)

    def _lowered(self, token: int) -> None:
        if token < 0:
            self._drops.pop(token)()
            return
        self.engine.lowered(token, time.monotonic_ns())
        self.perform()

    def _fill(self, effect: Fill) -> None:
        self.frames[effect.region].fill(effect.page, effect.count)

    def _raise(self, effect: Raise) -> None:
        if not self.frames[effect.region].failed:
            self.access.tables[effect.region].raise_(effect.page, effect.count, effect.level)

    def _set_expiry(self, effect: SetExpiry) -> None:
        self.access.tables[effect.region].set_expiry(effect.page, effect.count, effect.expiry)

    def _when_safe(self, effect: WhenSafe) -> None:
        self.replicator.when_safe(effect.company, lambda: self.run(effect.then))

    def run(self, action: Callable[[], None]) -> None:
        """Run an action of replication in the engine, and carry out its effects."""
        self.engine.run(action, time.monotonic_ns())
        self.perform()

    def soon(self, action: Callable[[], None]) -> None:
        """Like `run`, but after the loop has handled other events."""
        self._call_later(0, partial(self.run, action))

    def limit_backup_batches(self, memory_limit: int) -> None:
        """Fit a spilling node's backup batches to its limit: they stay in memory until they commit."""
        self._backup_batch_bytes = min(
            max(memory_limit // 8, _MIN_BACKUP_BATCH_BYTES), _MAX_BACKUP_BATCH_BYTES
        )

    def when_saved(self, then: Callable[[], None]) -> None:
        """Call `then` once this node's writes to `sequential` and `bounded` pages are safe."""
        self.run(lambda: self.backup_batches.batcher.save(lambda: self._due.append(then)))

    # -- memory ------------------------------------------------------------------------------------------

    def are_open(self, number: int, offsets: npt.NDArray[np.integer[Any]]) -> npt.NDArray[np.bool_]:
        """Return which bytes of a region are in open sections."""
        flags, pages = np.empty(len(offsets), np.bool_), offsets // self.frames[number].page_size
        self.access.tables[number].flag_open(pages.astype(np.int64, copy=False), flags)
        return flags

    @property
    def invalidations(self) -> int:
        """How many pages this node has invalidated because another node was writing to them."""
        return self._past_invalidations + sum(r.dropped_copies for r in self.engine.regions.values())

    @property
    def backup_bytes(self) -> int:
        """The memory that backup stores occupy."""
        return self.backups.resident_bytes if self.backups else self.backup_batches.backup_stores.nbytes
