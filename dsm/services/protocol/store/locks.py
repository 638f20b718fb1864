"""The locks of versioned pages.

A *claim* asks for one page or, in a commit, for several.  It takes them in ascending order, so commits cannot
deadlock each other.  Claims on a page are granted in order of arrival, so readers cannot starve a writer.
Programs can nest edits in any order; a claim that would complete a cycle of waiting threads is refused.

An expired lock is revoked only when another claim needs the page.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from dsm.errors import ConflictError, DSMError, WaitTimeoutError, WireError
from dsm.protocol.replication.tracker import RecordKind
from dsm.services.protocol.store.dispatcher import Dispatcher, StoreCall, StoreService
from dsm.services.protocol.wire.store.pages import PageKey


@dataclass(slots=True, eq=False)
class PageClaim:
    """A request that holds pages or waits for them."""

    call: StoreCall
    thread: int
    #: In ascending order.
    keys: list[PageKey]
    shared: bool
    #: Called when the claim holds all its pages.
    granted: Callable[[PageClaim], None]
    #: How many of `keys` it holds.
    held: int = 0
    #: When it stops waiting, and when its lock expires.
    deadline: float = math.inf
    expiry: float = math.inf
    #: True while its writes wait for invalidations.  Only `PageLocks.release` can end such a claim.
    committing: bool = False

    @property
    def owner(self) -> tuple[int, int]:
        """The session and thread that made the claim."""
        return self.call.session, self.thread


@dataclass(slots=True)
class LockedPage:
    """A page that has at least one holder."""

    holders: list[PageClaim] = field(default_factory=list)
    queue: deque[PageClaim] = field(default_factory=deque)

    def admits(self, claim: PageClaim) -> bool:
        """Return whether a claim is compatible with the holders."""
        return not self.holders or (claim.shared and self.holders[0].shared)


def _remove(claims: list[PageClaim] | deque[PageClaim], claim: PageClaim) -> None:
    if claims[-1] is claim:  # a closed connection withdraws its newest claim first
        claims.pop()
    else:
        claims.remove(claim)


class PageLocks(StoreService):
    """The locks of all tables.  `describe` returns the name of a page for error messages."""

    def __init__(self, dispatcher: Dispatcher, describe: Callable[[PageKey], str]) -> None:
        self._dispatcher = dispatcher
        self._describe = describe
        self.pages: dict[PageKey, LockedPage] = {}
        self.claims: dict[StoreCall, PageClaim] = {}
        #: The page for which each queued claim waits.
        self._waiting: dict[PageClaim, PageKey] = {}
        #: The latest such page of each owner.
        self._awaited: dict[tuple[int, int], PageKey] = {}
        #: Claims that can take their next step, beginning with the one that is taking it.
        self._ready: deque[PageClaim] = deque()
        dispatcher.services.append(self)
        dispatcher.tracker.kinds["lock"] = RecordKind(
            tuple[int, PageKey, bool, float],
            lambda: (call.key for call in self.claims),
            self._saved,
            self._restore,
        )

    def _saved(self, *call: int) -> tuple[int, PageKey, bool, float] | None:
        """Return the record of a granted lock.  The other claims belong to postponed requests."""
        claim = self.claims.get(StoreCall(*call))
        if claim is None or claim.expiry == math.inf:
            return None
        return claim.thread, claim.keys[0], claim.shared, claim.expiry

    def _restore(
        self, session: int, connection: int, number: int, saved: tuple[int, PageKey, bool, float]
    ) -> None:
        thread, key, shared, expiry = saved
        call = StoreCall(session, connection, number)
        claim = self.claims[call] = PageClaim(call, thread, [key], shared, lambda _: None, 1, expiry=expiry)
        self.pages.setdefault(key, LockedPage()).holders.append(claim)
        if connection not in self._dispatcher.session_of:  # its client left in the middle of the commit
            self.release(claim)

    def hold_for(self, claim: PageClaim, duration: float) -> None:
        """Let a granted lock expire `duration` seconds from now."""
        claim.expiry = self._dispatcher.now + duration
        self._changed(claim)

    def _changed(self, claim: PageClaim) -> None:
        if self._dispatcher.tracker.active:
            self._dispatcher.tracker.mark("lock", *claim.call.key)

    def acquire(self, claim: PageClaim, timeout: float | None) -> None:
        """Lock the pages of a claim and call `claim.granted`, or answer its request with an error."""
        if claim.call in self.claims:
            raise WireError(f"malformed store request: number {claim.call.number} is still in use")
        for key in claim.keys:
            if key in self.pages and (self.pages[key].queue or not self.pages[key].admits(claim)):
                self._revoke_expired(key)
        if timeout is not None:
            claim.deadline = self._dispatcher.now + timeout
        self.claims[claim.call] = claim
        self._resume([claim])

    def release(self, claim: PageClaim) -> None:
        """End a claim, and hand its pages to the next waiters."""
        del self.claims[claim.call]
        self._changed(claim)
        keys = claim.keys[: claim.held]
        for key in keys:
            _remove(self.pages[key].holders, claim)
        if claim in self._waiting:
            keys.append(self._stop_waiting(claim))
            _remove(self.pages[keys[-1]].queue, claim)
        self._resume([admitted for key in keys for admitted in self._admit(key)])

    def _admit(self, key: PageKey) -> list[PageClaim]:
        page, admitted = self.pages[key], []
        while page.queue and page.admits(page.queue[0]):
            claim = page.queue.popleft()
            self._stop_waiting(claim)
            page.holders.append(claim)
            claim.held += 1
            admitted.append(claim)
        if not page.holders:
            del self.pages[key]
        return admitted

    def _resume(self, claims: list[PageClaim]) -> None:
        """Advance claims.  Each one may unblock the next, so use a loop to avoid deep recursion."""
        running = bool(self._ready)
        self._ready.extend(claims)
        while self._ready and not running:
            self._advance(self._ready[0])
            self._ready.popleft()

    def _advance(self, claim: PageClaim) -> None:
        for key in claim.keys[claim.held :]:
            page = self.pages.setdefault(key, LockedPage())
            if page.queue or not page.admits(claim):
                self._wait(claim, key)
                return
            page.holders.append(claim)
            claim.held += 1
        claim.granted(claim)

    def _wait(self, claim: PageClaim, key: PageKey) -> None:
        if claim.deadline <= self._dispatcher.now:
            self._time_out(claim, key)
        elif self._would_deadlock(claim, key):
            message = (
                f"cannot lock {self._describe(key)}: this thread holds it, or its holder is waiting for a "
                "page that this thread holds. Use a transaction to change several pages"
            )
            self.refuse(claim, ConflictError(message))
        else:
            self.pages[key].queue.append(claim)
            self._waiting[claim] = self._awaited[claim.owner] = key

    def _stop_waiting(self, claim: PageClaim) -> PageKey:
        self._awaited.pop(claim.owner, None)
        return self._waiting.pop(claim)

    def _would_deadlock(self, claim: PageClaim, key: PageKey) -> bool:
        """Return whether the holders of a page wait, directly or indirectly, for the owner of a claim."""
        keys, seen = {key}, {key}
        while keys:
            owners = {
                holder.owner for each in keys for holder in self.pages[each].holders if not holder.committing
            }
            if claim.owner in owners:
                return True
            keys = {self._awaited[owner] for owner in owners if owner in self._awaited} - seen
            seen |= keys
        return False

    def refuse(self, claim: PageClaim, error: DSMError) -> None:
        """End a claim, and fail its request."""
        self._dispatcher.fail(claim.call, error)
        self.release(claim)

    def _time_out(self, claim: PageClaim, key: PageKey) -> None:
        message = f"cannot lock {self._describe(key)} in time: it is in use. Try again, or raise the timeout"
        self.refuse(claim, WaitTimeoutError(message))

    def _revoke_expired(self, key: PageKey) -> None:
        for holder in list(self.pages[key].holders) if key in self.pages else ():
            if holder.expiry <= self._dispatcher.now:
                self.withdraw(holder.call)

    def busy(self) -> bool:
        return bool(self._waiting)

    def tick(self) -> None:
        for key in dict.fromkeys(self._waiting.values()):
            self._revoke_expired(key)
        for claim in [each for each in self._waiting if each.deadline <= self._dispatcher.now]:
            if claim in self._waiting:
                self._time_out(claim, self._waiting[claim])

    def withdraw(self, call: StoreCall) -> bool:
        claim = self.claims.get(call)
        if claim is None or claim.committing:
            return False
        self.release(claim)
        return True

    def connection_closed(self, connection: int) -> None:
        for call in [each for each in reversed(self.claims) if each.connection == connection]:
            self.withdraw(call)
