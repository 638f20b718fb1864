"""Lets workers in the cluster map leases that this process serves over the network.

The lease servers themselves are in `dsm.server`.  When a worker wants to map one of their leases, a thread in
this module receives the request and copies the lease into memory that the cluster can map.
"""

import contextlib
import threading
from collections.abc import Callable

from dsm.errors import (
    ClosedError,
    DSMError,
    LeaseExpiredError,
    Status,
    UnknownNameError,
    UsageError,
    status_of,
)
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import mapped_leases
from dsm.protocol.wire.memory.mapped_leases import MapLease
from dsm.services.protocol.leases.lease_table import LeaseRecord
from dsm.services.protocol.leases.lease_token import show_id
from dsm.system.log import logger
from dsm.system.processes.signal_mask import block_signals
from dsm.worker.arrays.paging import PinTable
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.runtime.attachment import Attachment

#: Maps a lease of one server and returns True; returns False if that server does not have the lease.
Handler = Callable[[MapLease], bool]
#: Maximum number of requests to handle at the same time.
_PARALLEL = 8


class LocalLeaseServers:
    """The lease servers in this process.

    Parameters
    ----------
    attachment, regions, pins
        The node's attachment, region table and pin table.
    """

    def __init__(
        self, attachment: Attachment, regions: RegionTable, pins: PinTable, release: Callable[[], None]
    ) -> None:
        self._release = release
        self._attachment = attachment
        self._session = attachment.session
        self._regions = regions
        self._pins = pins
        #: One handler for each server.
        self._handlers: dict[object, Handler] = {}
        self._room = threading.Semaphore(_PARALLEL)
        #: Has an entry once a thread is listening.
        self._listener: dict[str, object] = {}

    def __len__(self) -> int:
        return len(self._handlers)

    def serve(self, handler: Handler) -> Callable[[], None]:
        """Start handling requests to map the leases of a server in this process.

        Parameters
        ----------
        handler
            Called with each `MapLease` request (`id` and `key`, 16 bytes each).  Each call runs in its own
            thread, and at most 8 run at the same time.  It returns True after `adopt` has mapped the lease,
            or False if the server does not have it.  If it raises a `DSMError`, the process that is opening
            the lease gets this error.

        Returns
        -------
        callable
            A function that removes the handler.
        """
        if not self._listener:
            self._session.call(mapped_leases.ServeLeases(), control.Done)
            threading.Thread(target=self._listen, name="dsm-lease-servers", daemon=True).start()
        key = object()
        self._handlers[key] = handler

        def stop() -> None:
            self._handlers.pop(key, None)

        return stop

    def _listen(self) -> None:
        block_signals()
        if self._listener.setdefault("thread", me := object()) is not me:
            return  # another thread was started at the same time
        while True:
            try:
                request, _ = self._session.call(mapped_leases.AwaitMapLease(), MapLease)
            except DSMError:  # this process has closed its node, or the node is lost
                return
            self._room.acquire()
            try:
                threading.Thread(
                    target=self._answer, args=(request,), name="dsm-map-lease", daemon=True
                ).start()
            except RuntimeError as error:
                self._room.release()
                message = f"its lease server cannot start a thread: {error}; try again later"
                self._reply(request, Status.LIMIT, message)

    def _answer(self, request: MapLease) -> None:
        block_signals()
        status, message = Status.UNKNOWN_LEASE, ""
        try:
            for handler in list(self._handlers.values()):
                if handler(request):
                    status = Status.OK
                    break
        except DSMError as error:
            status, message = status_of(error), str(error)
        except Exception as error:
            logger.exception("a lease server cannot map lease %s", show_id(request.id))
            status, message = Status.INTERNAL, f"its lease server failed: {error!r}"
        finally:
            self._room.release()
        self._reply(request, status, message)

    def _reply(self, request: MapLease, status: Status, message: str) -> None:
        try:
            self._session.call(mapped_leases.MapLeaseDone(request.number, status, message), control.Done)
        except DSMError as error:
            if not self._session.lost:
                logger.error("cannot answer the request to map lease %s: %s", show_id(request.id), error)

    def adopt(self, record: LeaseRecord, remaining_ms: int, fill: Callable[[memoryview], None]) -> None:
        """Turn a server's lease into a mapped lease with the same id and keys.

        No process can open the mapped lease until `fill` has returned.  If `fill` raises an exception or this
        process exits, the mapped lease is discarded.

        Parameters
        ----------
        record
            The server's lease.
        remaining_ms
            Milliseconds until the lease expires.
        fill
            A function that writes the lease's contents to the memoryview that it is called with.  The memory
            is zeroed and pinned on this node.

        Raises
        ------
        FullError, TooLargeError
            The cluster has no room for the lease.
        UsageError
            The lease is already mapped.
        LeaseExpiredError
            The lease expired during the call.
        """
        request = mapped_leases.CreateLease(
            record.id, record.nbytes, remaining_ms, record.write_digest, record.read_digest, ready=False
        )
        session, regions = self._session, self._regions
        region = regions.create_for_lease(request, show_id(record.id))
        number = region.number
        try:
            with self._pins.pin(region, write=True):
                fill(region.buffer)
            self._attachment.raiser.check()
            if region.options.replicas:
                self._release()  # waits until the backups have the contents
            regions.close(number)  # if this process opens the lease, it will map the region again
            session.call(control.RegionReady(number), control.Done)
        except BaseException as error:
            with contextlib.suppress(UsageError, ClosedError):  # the lease has expired in the meantime
                session.call(control.DestroyRegion(number), control.Done)
            if isinstance(error, (UnknownNameError, ClosedError)) and not self._attachment.closed:
                raise LeaseExpiredError(
                    f"lease {show_id(record.id)} expired while it was being mapped; take a new lease"
                ) from None
            raise
        finally:
            if region is regions.get(number):
                regions.close(number)
