"""Answers `dsm status` with the status of this node and of all other nodes.

The status comes from state that the manager already keeps, so it adds no work to page faults.  For example,
each waiting thread's slot shows what the thread is waiting for, and when the wait began.
"""

import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterable

import numpy as np

from dsm._native import (
    OP_FAULT_READ,
    OP_FAULT_WRITE,
    OP_LOAD_ROWS,
    OP_WRITE_ROWS,
    SlotWait,
)
from dsm.base.fast_paths import by_cost
from dsm.base.types import CALL_START, is_call_barrier
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.status.parts import Parts
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.messages import Flag, Kind
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import nodes_of
from dsm.protocol.coherence.page_table.states import READABLE, WRITABLE, State
from dsm.protocol.coherence.page_table.table import LOST, PageTable
from dsm.protocol.sync.queue import Party
from dsm.protocol.sync.state import Description
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.calls import CONDITION_BITS, WAITING, Op
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.status import (
    MAX_ENTRIES,
    ClusterStatus,
    Fencing,
    NodeStatus,
    ObjectStatus,
    PartyStatus,
    PinStatus,
    RegionStatus,
    RevocationStatus,
    SilentNode,
    TransactionStatus,
    Unready,
    WaitStatus,
    WorkerStatus,
    with_lent,
)
from dsm.system.processes.proc import process_state

#: Maximum number of pages whose states are counted.  Counting this many takes 10 ms, during which the node
#: serves no page faults.
COUNTED_PAGES = 1 << 22

_PAGE_OPS = {
    OP_FAULT_READ: "read",
    OP_FAULT_WRITE: "write",
    OP_LOAD_ROWS: "read",
    OP_WRITE_ROWS: "write",
    int(Op.PREFETCH): "prefetch",
    int(Op.PIN): "pin",
}
_OBJECT_OPS = {
    int(op): kind
    for kind, ops in {
        "lock": (Op.LOCK_ACQUIRE,),
        "rwlock": (Op.RW_READ, Op.RW_WRITE),
        "unlock": (Op.LOCK_RELEASE, Op.RW_RELEASE),
        "semaphore": (Op.SEMAPHORE_ACQUIRE,),
        "semaphore's release": (Op.SEMAPHORE_RELEASE,),
        "event": (Op.EVENT_WAIT,),
        "event's state": (Op.EVENT_SET, Op.EVENT_CLEAR, Op.EVENT_IS_SET),
        "condition": (Op.CONDITION_WAIT,),
        "notification": (Op.CONDITION_NOTIFY,),
        "barrier": (Op.BARRIER_WAIT, Op.BARRIER_JOIN),
        "reset": (Op.BARRIER_RESET, Op.BARRIER_ABORT),
        "atomic": (
            Op.ATOMIC_LOAD,
            Op.ATOMIC_STORE,
            Op.ATOMIC_ADD,
            Op.ATOMIC_EXCHANGE,
            Op.ATOMIC_COMPARE_EXCHANGE,
        ),
    }.items()
    for op in ops
}
_WITH_TOKEN = frozenset(map(int, {*WAITING, Op.LOCK_RELEASE, Op.RW_RELEASE, Op.SEMAPHORE_RELEASE}))
_OF_CONDITION = (Op.CONDITION_WAIT, Op.CONDITION_NOTIFY)


class StatusRequests:
    """Answers `GetStatus` requests from workers and tools, and status queries from other nodes."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._members = parts.core.members
        self._started = time.monotonic()
        self._fanout = parts.core.fanout(MetaKind.ASK_STATUS, MetaKind.STATUS, self._answer)
        parts.core.sessions.on(control.GetStatus, self._ask)

    def _answer(self, _question: object, reply: Callable[[NodeStatus], None]) -> None:
        reply(self.node_status())

    def _ask(self, session: WorkerSession, number: int, body: control.GetStatus) -> None:
        """Answer once every node has answered, or after a timeout."""
        members = self._members

        def gathered(answers: dict[int, NodeStatus], silent: tuple[SilentNode, ...]) -> None:
            parts = tuple(answers[node] for node in sorted(answers) if answers[node].node == node)
            status = ClusterStatus(members.cluster.hex(), members.epoch, with_lent(parts), silent)
            data = meta.encode(status)
            session.answer_in_file(number, control.StatusReply(len(data)), (data,))

        self._fanout.ask([members.node] if body.is_local else members.nodes, None, gathered)

    def node_status(self, count_pages: bool = True) -> NodeStatus:
        """Return the status of this node.  Counting its pages is the expensive part."""
        members, parts = self._members, self._parts
        state, cpu_s, _ = process_state(os.getpid())
        lists = _Lists(parts)
        return NodeStatus(
            node=members.node,
            cluster=members.cluster.hex(),
            epoch=members.epoch,
            address=members.address,
            socket=parts.core.sessions.name,
            pid=os.getpid(),
            state=state,
            uptime_s=time.monotonic() - self._started,
            cpu_s=cpu_s,
            ranks=parts.ranks,
            members=tuple(members.nodes),
            group_config=members.group_config,
            etcd=members.etcd,
            tls=members.tls,
            etcd_trouble=parts.role.etcd_trouble(),
            backup_bytes=parts.pages.backup_bytes,
            workers=lists.limited(lists.workers()),
            regions=lists.limited(lists.regions(COUNTED_PAGES if count_pages else 0)),
            pins=lists.limited(lists.pins()),
            transactions=lists.limited(lists.transactions()),
            demands=lists.limited(lists.demands()),
            objects=lists.limited(lists.objects()),
            lent=lists.limited(lists.lent()),
            unready=lists.limited(lists.unready()),
            leases=lists.limited(parts.services.leases()),
            fencing=lists.fencing(),
            left_out=lists.left_out,
            memory=parts.residency.memory_limit.status(),
            store=parts.services.store() if parts.services.store else None,
        )


class _Lists:
    """Builds the lists in one node's status."""

    def __init__(self, parts: Parts) -> None:
        self._sessions = parts.core.sessions
        self._control_block = parts.core.control_block
        pages = self._pages = parts.pages
        self._pins = parts.pins
        self._rows = parts.rows.requester
        sync = self._sync = parts.sync
        self._coordinator = parts.role.coordinator
        self._engine = pages.engine
        self._now = time.monotonic_ns()
        self._revoking = pages.access.revoking()
        #: The nodes that have yet to acknowledge updates.
        self._receivers = set(nodes_of(pages.updates.status.awaited))
        is_stalled = self._receivers or pages.updates.status.is_saving or pages.updates.status.is_paused
        self._is_fencing = bool(is_stalled) or not self._engine.fence.is_idle
        self._fenced = sync.calls.waiting_for_memory() if self._is_fencing else set()
        self._fenced |= sync.barriers.waiting_for_memory()
        self.left_out = 0

    def limited[T](self, entries: Iterable[T]) -> tuple[T, ...]:
        """Return the first `MAX_ENTRIES` entries, and count the rest in `left_out`."""
        entries = list(entries)
        self.left_out += max(0, len(entries) - MAX_ENTRIES)
        return tuple(entries[:MAX_ENTRIES])

    def _age_s(self, since_ns: int) -> float:
        """Return the number of seconds since a timestamp, or 0 if the timestamp is unknown."""
        return max(0, self._now - since_ns) / 1e9 if since_ns else 0.0

    # -- workers -----------------------------------------------------------------------------------------

    def workers(self) -> Iterable[WorkerStatus]:
        """Yield every worker, with what its threads are waiting for."""
        for worker, session in sorted(self._sessions.workers.items()):
            state, cpu_s, _ = process_state(session.pid)
            slots = self._control_block.waits(worker)
            waits = [*(self._wait(worker, slot) for slot in slots), *self._questions(session)]
            known = tuple(wait for wait in waits if wait is not None)
            yield WorkerStatus(
                worker, session.rank, session.pid, state, cpu_s, known, session.program, _position(session)
            )

    def _questions(self, session: WorkerSession) -> Iterable[WaitStatus]:
        """Yield a worker's pending requests to create, open or destroy a region."""
        for body, since in session.requests.values():
            if isinstance(body, (control.CreateRegion, control.OpenRegion)):
                kind = "open"
                key = body.options.name if isinstance(body, control.CreateRegion) else body.key
            elif isinstance(body, control.DestroyRegion):
                kind, key = "destroy", body.key
            else:
                continue
            number, name = (key, None) if isinstance(key, int) else (0, key)
            # The requesting thread is unknown; most often it is the main thread.
            yield WaitStatus(kind, number, name, self._age_s(since), session.pid, asked=(0,))

    def unready(self) -> Iterable[Unready]:
        """Yield the regions that cannot be opened yet, if this node is the coordinator."""
        coordinator = self._coordinator
        for region, creator in coordinator.unready() if coordinator else ():
            yield Unready(region.region, region.options.name, *(creator or (-1, -1)))

    def _wait(self, worker: int, slot: SlotWait) -> WaitStatus | None:
        """Describe what a slot's thread is waiting for; None for calls that are always short."""
        since_s = self._age_s(slot.since)
        kind = _PAGE_OPS.get(slot.op)
        if kind is not None:
            count = slot.b if slot.op in (Op.PREFETCH, Op.PIN) else 1
            name: str | None = None
            asked: tuple[int, ...] = ()
            region = self._engine.regions.get(slot.object)
            if region is not None:
                name = self._pages.frames[slot.object].region.options.name
                waiter = worker << SLOT_BITS | slot.slot
                asked = self._rows.awaited(waiter)
                asked = asked or tuple(sorted(region.waits.asked_nodes(slot.a, slot.a + count)))
            return WaitStatus(
                kind, slot.object, name, since_s, slot.thread, page=slot.a, count=count, asked=asked
            )
        kind = _OBJECT_OPS.get(slot.op)
        if kind is None:
            return None
        number = slot.b % (1 << CONDITION_BITS) if slot.op in _OF_CONDITION else slot.object
        known = self._sync.objects.get(number)
        is_idle = known and is_call_barrier(known.name, CALL_START) and self._sessions.workers[worker].rank
        return WaitStatus(
            "idle" if is_idle else kind,
            number,
            known.name if known else None,
            since_s,
            slot.thread,
            token=slot.a if slot.op in _WITH_TOKEN else 0,
            asked=(known.home,) if known else (),
            fenced=(worker << SLOT_BITS | slot.slot) in self._fenced,
        )

    def pins(self) -> Iterable[PinStatus]:
        """Yield the granted pins, and the pages that pending pins have obtained so far."""
        for worker, pins in sorted(self._pins.held.items()):
            for (region, page, count, write), since in pins:
                yield PinStatus(worker, region, page, count, write, self._age_s(since))
        for number, kept in self._engine.regions.items():
            for bulk in kept.waits.active:
                if bulk.pin and bulk.cursor > bulk.page:
                    worker = bulk.waiter >> SLOT_BITS
                    held = bulk.cursor - bulk.page
                    since_s = self._age_s(bulk.since)
                    yield PinStatus(worker, number, bulk.page, held, bulk.write, since_s, granted=False)

    # -- pages -------------------------------------------------------------------------------------------

    def regions(self, left: int) -> Iterable[RegionStatus]:
        """Yield every region, with the number of pages on this node.  Count at most `left` pages."""
        reused = dict(
            it for each in self._sessions.workers.values() if each.position for it in each.position.reused
        )
        for number, kept in sorted(self._engine.regions.items()):
            region = self._pages.frames[number].region
            parts = (
                sparse.parts(kept.table.states, kept.table.owners) if left > 0 else [slice(0, region.pages)]
            )
            left -= sum(part.stop - part.start for part in parts)
            here, exclusive, lost = _count(kept.table, parts) if left >= 0 else (-1, -1, -1)
            yield RegionStatus(
                number,
                region.options.name,
                region.options.nbytes,
                region.pages,
                region.options.page_size,
                here,
                exclusive,
                lost,
                region.options.consistency,
                region.options.replicas or 0,
                region.options.writer,
                by_cost(kept.obstacles),
                reused.get(number, region.options.created_at),
            )

    def transactions(self) -> Iterable[TransactionStatus]:
        """Yield the transactions, evictions and searches that this node is running as a directory node."""
        regions, waiting = self._engine.sequential, defaultdict(list)
        for it in self._engine.steps.inbox():
            if it.kind == Kind.GET:
                waiting[it.region, regions[it.region].placement.request_end(it.page)].append(it)
        for number, region in regions.items():
            for page, count, write, node, missing in region.busy_runs():
                near = waiting[number, region.placement.request_end(page)]
                queue = tuple(it.node for it in near if it.page < page + count and page < it.page + it.count)
                yield TransactionStatus(number, page, count, write, node, tuple(missing), queue)

    def demands(self) -> Iterable[RevocationStatus]:
        """Yield the pages that this node has yet to send or invalidate for other nodes."""
        for number, region in self._engine.sequential.items():
            for token, asked in region.revocations():
                write = asked.kind == Kind.INVALIDATE or bool(asked.flags & Flag.WRITE)
                workers = self._revoking.get(token, ()) if token else ()
                yield RevocationStatus(number, asked.page, asked.count, write, asked.node, workers)

    def fencing(self) -> Fencing | None:
        """Describe what this node's current memory release or acquire is waiting for, if there is one."""
        if not self._is_fencing:
            return None
        return Fencing(tuple(sorted(self._receivers)), self._sync.unsent_releases())

    # -- synchronization objects -------------------------------------------------------------------------

    def objects(self) -> Iterable[ObjectStatus]:
        """Yield the synchronization objects whose home is this node."""
        for it in self._sync.describe():
            yield self._object(it, self._engine.node)

    def lent(self) -> Iterable[ObjectStatus]:
        """Yield the locks and barriers that are lent to this node."""
        sync = self._sync
        for it in sync.describe_lent():
            yield self._object(it, sync.objects[it.object].home)

    def _object(self, it: Description, home: int) -> ObjectStatus:
        holder = self._party(it.holder) if it.holder else None
        waiting, holders = tuple(map(self._party, it.waiting)), tuple(map(self._party, it.holders))
        return ObjectStatus(
            it.object, it.kind, it.name, home, holder, waiting, it.value, it.damaged, holders, it.readers,
            it.lent,
        )  # fmt: skip

    def _party(self, party: Party) -> PartyStatus:
        return PartyStatus(party.node, party.worker, party.token, self._age_s(party.since_ns))


def _count(table: PageTable, parts: list[slice]) -> tuple[int, int, int]:
    """Return how many pages are present, exclusive to this node, and lost according to its directory."""
    here = exclusive = lost = 0
    for part in parts:
        states = table.states[part]
        counts = {state: int(np.count_nonzero(states == state)) for state in (*READABLE, State.DORMANT)}
        here += sum(counts.values())
        exclusive += sum(counts[state] for state in WRITABLE)
        lost += int(np.count_nonzero(table.owners[part] >= LOST))
    return here, exclusive, lost


def _position(session: WorkerSession) -> str:
    if not (it := session.position) or not it.file:
        return ""
    return f"{'serial line' if it.is_serial else 'parallel call at'} {os.path.basename(it.file)}:{it.line}"
