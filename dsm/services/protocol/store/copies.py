"""Tracks which clients may cache a versioned page, and invalidates their copies before the page changes.

A client may use a copy until it expires.  A writer waits until each client has acknowledged the invalidation
or its copy has expired, so a stopped or unreachable client delays a write by at most `COPY_EXPIRY_S`.
Meanwhile the page is *frozen*: clients can still read the old version, but must not cache it.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from dsm.base.limits import COPY_EXPIRY_S
from dsm.protocol.replication.tracker import RecordKind
from dsm.services.protocol.store.dispatcher import Dispatcher, StoreCall, StoreService
from dsm.services.protocol.wire.store.pages import INVALIDATE, Invalidated, PageKey

#: Clients stop using a copy a little early, in case their clocks run more slowly than the store's.
_CLIENT_EXPIRY_S = 0.98 * COPY_EXPIRY_S


@dataclass(slots=True, eq=False)
class GrantedCopy:
    """A copy of a page that a session may be using."""

    key: PageKey
    session: int
    serial: int
    #: The highest timestamp of the reads that this copy covers.
    timestamp: int
    expiry: float
    #: Functions to call when the copy is gone.
    waiters: list[Callable[[], None]] = field(default_factory=list)


class PageCopies(StoreService):
    """The cached copies of all tables."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        #: Page -> session -> copy.  Pages without copies are absent.
        self.pages: dict[PageKey, dict[int, GrantedCopy]] = {}
        #: In order of expiry.
        self._by_serial: OrderedDict[int, GrantedCopy] = OrderedDict()
        #: How many changes are waiting for each page or whole table.
        self._frozen: Counter[PageKey | int] = Counter()
        dispatcher.services.append(self)
        dispatcher.handlers[Invalidated] = self._acknowledged
        self._tracker = dispatcher.tracker
        self._tracker.kinds["copy"] = RecordKind(
            tuple[PageKey, int, int, float],
            lambda: zip(self._by_serial),
            lambda serial: (
                (it := self._by_serial.get(serial)) and (it.key, it.session, it.timestamp, it.expiry)
            ),
            self._restore,
        )

    def _restore(self, serial: int, saved: tuple[PageKey, int, int, float]) -> None:
        key, session, timestamp, expiry = saved
        copy = GrantedCopy(key, session, serial, timestamp, expiry)
        self.pages.setdefault(key, {})[session] = self._by_serial[serial] = copy

    def grant(self, key: PageKey, session: int, timestamp: int) -> float:
        """Let a session cache a page; return the copy's lifetime in seconds from sending the request."""
        if key in self._frozen or key[0] in self._frozen:
            return 0.0
        copies = self.pages.setdefault(key, {})
        if session in copies:
            timestamp = max(timestamp, self._by_serial.pop(copies[session].serial).timestamp)
            self._tracker.mark("copy", copies[session].serial)
        serial = next(self._dispatcher.serials)
        self._tracker.mark("copy", serial)
        copy = GrantedCopy(key, session, serial, timestamp, self._dispatcher.now + COPY_EXPIRY_S)
        copies[session] = self._by_serial[copy.serial] = copy
        return _CLIENT_EXPIRY_S

    def dropped(self, key: PageKey, session: int, timestamp: int) -> None:
        """Record that a session has dropped its copy of a page, unless it has read it since `timestamp`."""
        copy = self.pages[key].get(session) if key in self.pages else None
        if copy is not None and copy.timestamp < timestamp:
            self._remove(copy)

    def invalidate(
        self, keys: Iterable[PageKey], frozen: Collection[PageKey | int], then: Callable[[], None]
    ) -> None:
        """Invalidate all copies of `keys`, then call `then`.  Freeze everything in `frozen` meanwhile."""
        copies = [copy for key in keys if key in self.pages for copy in self.pages[key].values()]
        left = len(copies)
        if not left:
            then()
            return

        def gone() -> None:
            nonlocal left
            left -= 1
            if not left:
                self._frozen -= Counter(frozen)
                then()

        self._frozen.update(frozen)
        for copy in copies:
            copy.waiters.append(gone)
            self._dispatcher.notify(copy.session, INVALIDATE, *copy.key, copy.serial)

    def _acknowledged(self, call: StoreCall, request: Invalidated) -> None:
        copy = self._by_serial.get(request.serial)
        if copy is not None and copy.session == call.session:
            self._remove(copy)

    def _remove(self, copy: GrantedCopy) -> None:
        self._tracker.mark("copy", copy.serial)
        del self._by_serial[copy.serial], self.pages[copy.key][copy.session]
        if not self.pages[copy.key]:
            del self.pages[copy.key]
        for waiter in copy.waiters:
            waiter()

    def busy(self) -> bool:
        return bool(self._by_serial)

    def tick(self) -> None:
        now = self._dispatcher.now
        while self._by_serial and (oldest := next(iter(self._by_serial.values()))).expiry <= now:
            self._remove(oldest)

    def session_ended(self, session: int, cleanly: bool) -> None:
        # A broken connection does not prove that the client has stopped reading its cache.
        if cleanly:
            for copy in [each for each in self._by_serial.values() if each.session == session]:
                self._remove(copy)
