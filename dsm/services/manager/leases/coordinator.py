"""The coordinator's record of the cluster's mapped leases.

This module keeps the table of leases, enforces their memory limit, and runs the timer that expires them.
Each lease gets its own region, with zeroed pages at new addresses, so it cannot contain another lease's data.
The node on which a lease was created keeps the directory of its pages.  If a node dies without a backup,
the leases that were created there lose their memory.

When a lease expires or is released, its region is destroyed.

A lease server keeps each of its leases in its own table until a worker maps that lease; see
`dsm.services.manager.leases.servers`.
"""

import time
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass

from msgspec.structs import replace

from dsm.base.limits import LEASE_RELEASE_WAIT_S, MAX_CONTROL_BYTES, MAX_REGION_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.base.units import show_bytes
from dsm.errors import (
    DSMError,
    FullError,
    Status,
    TooLargeError,
    UnknownNameError,
    UsageError,
)
from dsm.manager.coordinator.interface import Answer, QuestionHandler, Regions, WorkerId, refusal
from dsm.manager.events import countdown
from dsm.manager.metadata.embedded import MetadataStore
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.memory import mapped_leases
from dsm.protocol.wire.monitoring.administration import EndLease
from dsm.services.manager.leases.servers import LeaseServers
from dsm.services.protocol.leases.lease_table import LeaseRecord, LeaseTable
from dsm.services.protocol.leases.lease_token import show_id
from dsm.system.log import logger

_MS = 1_000_000
#: Maximum size in bytes of the rows in one `LeaseList`.
_LIST_BYTES = MAX_CONTROL_BYTES // 2
#: Longest timer to set; when it fires, the manager reads the clock again.
_TIMER_MAX_S = 3600.0
#: How many ended leases a new coordinator can still report as expired rather than unknown.
_SAVED_ENDINGS = 1024


@dataclass(eq=False, repr=False)
class _Pending:
    """A lease whose region is being created."""

    worker: WorkerId
    #: True if the worker has left or died in the meantime.
    abandoned: bool = False


class MappedLeases:
    """The mapped leases of a cluster.

    Parameters
    ----------
    regions
        Functions of the coordinator.
    max_bytes
        Maximum total size of all leases in bytes (DSM_LEASE_BYTES), or None for no limit.  Each lease is
        rounded up to whole pages.
    space
        Maximum size of one region in bytes, which depends on the range of addresses.
    clock_ns
        A monotonic clock.
    """

    def __init__(
        self,
        regions: Regions,
        max_bytes: int | None = None,
        space: int = MAX_REGION_BYTES,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._regions = regions
        self._max_bytes = max_bytes
        self._space = min(space, MAX_REGION_BYTES)
        self._clock_ns = clock_ns
        #: The `place` of a record is its `RegionInfo`.
        self._table = LeaseTable()
        #: For the next coordinator: the leases by region, without their `place`, and the latest endings.
        self._saved: MutableMapping[int, LeaseRecord] = {}
        self._endings: MutableMapping[bytes, tuple[int, str]] = {}
        self._pending: dict[bytes, _Pending] = {}
        #: Id of the lease in each region.
        self._by_region: dict[int, bytes] = {}
        #: Bytes of all leases, including those whose regions are being created.
        self.used = 0
        #: When each pending timer fires, latest first.  Timers cannot be cancelled, so they are reused.
        self._timers_ns: list[int] = []
        self.servers = LeaseServers(regions.after)
        self.handlers: dict[type, QuestionHandler] = {
            mapped_leases.CreateLease: self._create,
            mapped_leases.OpenLease: self._open,
            mapped_leases.RenewLease: self._renew,
            mapped_leases.GetLeaseTime: self._get_time,
            mapped_leases.ReleaseLease: self._release,
            mapped_leases.ListLeases: lambda worker, body, answer: answer(self._list(body.after)),
            mapped_leases.ServeLeases: self._serve,
            mapped_leases.AwaitMapLease: lambda worker, body, answer: self.servers.wait(worker, answer),
            mapped_leases.MapLeaseDone: self._map_done,
            EndLease: self._end,
        }

    def __len__(self) -> int:
        return len(self._table)

    def keep_in(self, store: MetadataStore) -> None:
        """Continue with the leases in a store, and record changes there."""
        self.servers.keep_in(store)
        self._saved = store.records("leases", dict[int, LeaseRecord])
        self._endings = store.records("ended-leases", dict[bytes, tuple[int, str]])
        records = [
            replace(each, place=store.regions.find_region(number)) for number, each in self._saved.items()
        ]
        self._table.inherit(records, self._endings)
        self._by_region = {record.place.region: record.id for record in records}
        self.used = sum(record.place.size for record in records)
        self._set_timer()

    def _schedule(self, record: LeaseRecord) -> None:
        """Make a new or renewed lease expire at its deadline, also under the next coordinator."""
        self._saved[record.place.region] = replace(record, place=None)
        self._set_timer()

    # -- requests ----------------------------------------------------------------------------------------

    def _renew(self, worker: WorkerId, body: mapped_leases.RenewLease, answer: Answer) -> None:
        record = self._table.renew(body.id, body.key, self._now_ms(), body.duration_ms, self._begin_ms())
        self._schedule(record)
        answer(mapped_leases.LeaseTime(self._remaining_ns(record)))

    def _get_time(self, worker: WorkerId, body: mapped_leases.GetLeaseTime, answer: Answer) -> None:
        record = self._table.find(body.id, body.key, self._now_ms())
        answer(mapped_leases.LeaseTime(self._remaining_ns(record)))

    def _release(self, worker: WorkerId, body: mapped_leases.ReleaseLease, answer: Answer) -> None:
        record = self._table.end(body.id, body.key, self._now_ms())
        logger.info("lease %s was released", show_id(record.id))
        # Don't wait for a stopped worker: it cannot acknowledge, but it cannot read the memory either.
        finish = countdown(1, lambda: answer(meta.Finished()))
        self._regions.after(LEASE_RELEASE_WAIT_S, finish)
        self._regions.destroy(self._forget(record), finish)

    def _end(self, worker: WorkerId, body: EndLease, answer: Answer) -> None:
        region = next((row.region for row in self.rows() if show_id(row.id) == body.id), None)
        if region is None:
            raise UnknownNameError(f"no mapped lease has the id {body.id!r}. `dsm status` lists them")
        self._regions.destroy(region, lambda: answer(meta.Finished()))

    def _serve(self, worker: WorkerId, body: mapped_leases.ServeLeases, answer: Answer) -> None:
        self.servers.serve(worker)
        answer(meta.Finished())

    def _map_done(self, worker: WorkerId, body: mapped_leases.MapLeaseDone, answer: Answer) -> None:
        self.servers.done(worker, body)
        answer(meta.Finished())

    # -- listing -----------------------------------------------------------------------------------------

    def rows(self) -> list[mapped_leases.LeaseRow]:
        """Describe the leases that have not expired, in the order of their region numbers."""
        now_ms = self._now_ms()
        found: list[mapped_leases.LeaseRow] = []
        for record in sorted(self._table.live(), key=lambda record: record.place.region):
            if record.deadline_ms > now_ms:
                region: RegionInfo = record.place
                node = region.options.home
                assert isinstance(node, int), "a lease is placed on the node that took it"
                left, age = self._remaining_ns(record), (self._begin_ms() - record.created_ms) * _MS
                heap = region.options.heap
                found.append(
                    mapped_leases.LeaseRow(record.id, record.nbytes, left, age, node, region.region, heap)
                )
        return found

    def _list(self, after: int) -> mapped_leases.LeaseList:
        rows: list[mapped_leases.LeaseRow] = []
        size = 0
        for row in self.rows():
            if row.region <= after:
                continue
            size += len(meta.encode(row))
            if size > _LIST_BYTES:
                return mapped_leases.LeaseList(rows, more=True)
            rows.append(row)
        return mapped_leases.LeaseList(rows)

    # -- taking ------------------------------------------------------------------------------------------

    def _create(self, worker: WorkerId, body: mapped_leases.CreateLease, answer: Answer) -> None:
        self._table.check_new(body.id, body.write_digest, body.read_digest, body.nbytes, body.duration_ms)
        if body.id in self._pending:
            raise UsageError(f"a lease with id {show_id(body.id)} already exists; use a new random id")
        options = RegionOptions(body.nbytes, home=worker[0], use="lease", heap=body.heap)
        size = RegionInfo(0, options, 0, ()).size
        self._check_room(size)
        pending = self._pending[body.id] = _Pending(worker)
        self.used += size

        def created(reply: meta.Reply) -> None:
            del self._pending[body.id]
            if isinstance(reply, meta.KnownRegion) and not pending.abandoned:
                record = self._table.adopt(
                    body.id,
                    body.write_digest,
                    body.read_digest,
                    body.nbytes,
                    reply.region,
                    self._begin_ms(),
                    body.duration_ms,
                )
                self._by_region[reply.region.region] = body.id
                self._schedule(record)
                answer(mapped_leases.LeaseOpened(reply.region, self._remaining_ns(record), True))
                return
            self.used -= size
            if isinstance(reply, meta.KnownRegion):
                self._regions.destroy(reply.region.region, lambda: None)
                reply = control.Failed(Status.CLOSED, "the worker exited while its lease was being created")
            answer(reply)

        try:
            self._regions.create(worker, options, body.ready, created)
        except DSMError:
            del self._pending[body.id]
            self.used -= size
            raise

    def _check_room(self, size: int) -> None:
        if size > self._space:
            raise TooLargeError(
                f"cannot lease {show_bytes(size)}: the address range has room for at most "
                f"{show_bytes(self._space)}. Divide the data among several leases"
            )
        limit = self._max_bytes
        if limit is None or self.used + size <= limit:
            return
        if size > limit:
            raise TooLargeError(
                f"cannot lease {show_bytes(size)}: DSM_LEASE_BYTES permits {show_bytes(limit)} for all "
                "leases. Lease less, or set a higher limit for the first node of the cluster"
            )
        raise FullError(
            f"cannot lease {show_bytes(size)} now: only {show_bytes(limit - self.used)} of DSM_LEASE_BYTES "
            f"({show_bytes(limit)}) is free. Release a lease, or try again later"
        )

    # -- opening -----------------------------------------------------------------------------------------

    def _open(self, worker: WorkerId, body: mapped_leases.OpenLease, answer: Answer) -> None:
        if body.id in self._table or self._table.has_ended(body.id):
            self._open_known(body, answer)
            return

        def searched(failed: control.Failed | None) -> None:
            if failed is not None and body.id not in self._table:
                answer(failed)
                return
            try:
                self._open_known(body, answer)
            except DSMError as error:
                answer(refusal(error))

        self.servers.search(worker, body, searched)

    def _open_known(self, body: mapped_leases.OpenLease, answer: Answer) -> None:
        record = self._table.find(body.id, body.key, self._now_ms())

        def ready(reply: meta.Reply) -> None:
            try:
                record = self._table.find(body.id, body.key, self._now_ms())
            except DSMError as error:
                answer(refusal(error))
                return
            if isinstance(reply, meta.KnownRegion):
                writable = self._table.may_write(record, body.key)
                reply = mapped_leases.LeaseOpened(reply.region, self._remaining_ns(record), writable)
            answer(reply)

        self._regions.when_ready(record.place, ready)

    # -- ending ------------------------------------------------------------------------------------------

    def _forget(self, record: LeaseRecord) -> int:
        """Stop counting the memory of a lease that has ended; return the region to destroy."""
        region: RegionInfo = record.place
        self.used -= region.size
        del self._by_region[region.region], self._saved[region.region]
        if ending := self._table.ending(record.id):
            self._endings[record.id] = ending
            if len(self._endings) > _SAVED_ENDINGS:
                del self._endings[next(iter(self._endings))]
        return region.region

    def _reap(self) -> None:
        """Destroy the regions of expired leases."""
        for record in self._table.due(self._now_ms()):
            logger.info("lease %s has expired", show_id(record.id))
            self._regions.destroy(self._forget(record), lambda: None)
        self._set_timer()

    def _set_timer(self) -> None:
        """Set a timer for the next lease that expires; a timer that fires too early does no harm."""
        deadline_ms = self._table.next_deadline
        if deadline_ms is None:
            return
        now_ns = self._clock_ns()
        due_ns = min(deadline_ms * _MS, now_ns + int(_TIMER_MAX_S * 1e9))
        if self._timers_ns and self._timers_ns[-1] <= due_ns:
            return
        self._timers_ns.append(due_ns)

        def fire() -> None:
            self._timers_ns.remove(due_ns)
            self._reap()

        self._regions.after(max(0, due_ns - now_ns) / 1e9, fire)

    def region_gone(self, region: RegionInfo) -> None:
        """Record that a region was destroyed, and end its lease if it has one."""
        identity = self._by_region.get(region.region)
        if identity is None:
            return
        if self._regions.is_unready(region.region):
            record = self._table.move(identity)  # its lease server has not handed the lease over yet
        else:
            record = self._table.lose(identity, self._now_ms())
        self._forget(record)

    def remove_workers(self, gone: Callable[[WorkerId], bool]) -> None:
        """Remove lease servers that have left, and abandon the unfinished leases of workers that have left.

        Leases that these workers have already taken remain valid.
        """
        for pending in self._pending.values():
            pending.abandoned = pending.abandoned or gone(pending.worker)
        self.servers.remove_workers(gone)

    # -- time --------------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return self._clock_ns() // _MS

    def _begin_ms(self) -> int:
        """Return the time, rounded up so that no lease expires too early."""
        return -(-self._clock_ns() // _MS)

    def _remaining_ns(self, record: LeaseRecord) -> int:
        return max(0, record.deadline_ms * _MS - self._clock_ns())
