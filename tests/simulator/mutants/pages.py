"""Mutants of versioned pages."""

from __future__ import annotations

import math

from msgspec import structs

from dsm.base.limits import COPY_EXPIRY_S
from dsm.services.protocol.store import cache
from dsm.services.protocol.store.cache import PageCache
from dsm.services.protocol.store.copies import PageCopies
from dsm.services.protocol.store.dispatcher import Dispatcher
from dsm.services.protocol.store.locks import LockedPage, PageLocks
from dsm.services.protocol.store.replicated import StoreHost
from dsm.services.protocol.store.tables import TableService
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.pages.program import PageStyle, TakeoverStyle

mutant = Mutants()


class OneBusyCache(PageStyle):
    """The threads of one client read and update the same page."""

    pages = clients = (1,)
    threads = (3, 5)
    weights = (3, 0, 1, 0, 0, 0)


def _altered(steps, request=lambda request: request, answer=lambda answer: answer):
    """Run an operation that sends at most one request, and change the request or its answer."""
    try:
        steps.send(answer((yield request(next(steps)))))
    except StopIteration as stop:
        return stop.value


# -- copies --------------------------------------------------------------------------------------------------


@mutant(13, breaks=PageCopies.invalidate)
def stored_before_acknowledgement(invalidate, copies, keys, frozen, then):
    """A commit sends its invalidations, but does not wait for them."""
    invalidate(copies, keys, frozen, lambda: None)
    then()


@mutant(13, breaks=PageCopies.invalidate)
def cached_during_commit(invalidate, copies, keys, frozen, then):
    """Clients get new copies of a page while a commit waits for the old ones."""
    invalidate(copies, keys, [each for each in frozen if isinstance(each, int)], then)


@mutant(13, breaks=PageCopies.invalidate)
def cached_during_resize(invalidate, copies, keys, frozen, then):
    """Clients get new copies of pages that a resize is about to remove."""
    invalidate(copies, keys, [each for each in frozen if not isinstance(each, int)], then)


@mutant(14, breaks=PageCopies.session_ended, faults=AlwaysFaults)
def broken_session_trusted(session_ended, copies, session, cleanly):
    """The store forgets the copies of a client whose connection broke."""
    session_ended(copies, session, True)


@mutant(14, breaks=PageCopies.grant, faults=AlwaysFaults)
def copy_outlives_record(grant, copies, *arguments):
    """A client uses a copy for longer than the store remembers it."""
    return grant(copies, *arguments) and 1.3 * COPY_EXPIRY_S


@mutant(15, breaks=PageCache.read)
def entry_inserted_by_answer(read, pages, index, now):
    """The answer to a read is cached even if an invalidation has overtaken it."""
    answers = []
    page = yield from _altered(read(pages, index, now), answer=lambda value: answers.append(value) or value)
    for _, _, seconds in answers:
        pages.insert(index, page).expiry = now + seconds
    return page


@mutant(16, breaks=PageCache.read, style=OneBusyCache)
def read_timestamped_early(read, pages, index, now):
    """A read takes its timestamp before it inserts its entry."""
    timestamp = next(cache._timestamps)
    return _altered(read(pages, index, now), lambda request: structs.replace(request, timestamp=timestamp))


@mutant(16, breaks=(cache, "commit"), style=OneBusyCache)
def commit_timestamped_late(commit, *arguments):
    """A commit takes its timestamp after it removes its entries."""
    return _altered(
        commit(*arguments), lambda request: structs.replace(request, timestamp=next(cache._timestamps))
    )


@mutant(16, breaks=PageCopies.dropped)
def timestamp_ignored(dropped, copies, key, session, timestamp):
    """The store never invalidates the writer's own copy."""
    dropped(copies, key, session, math.inf)


@mutant(16, breaks=PageCopies.grant, style=OneBusyCache)
def timestamp_of_last_arrival(grant, copies, key, session, timestamp):
    """A copy has the timestamp of the read that arrived last, instead of the highest one."""
    if seconds := grant(copies, key, session, timestamp):
        copies.pages[key][session].timestamp = timestamp
    return seconds


# -- commits -------------------------------------------------------------------------------------------------


@mutant(17, breaks=TableService._finish)
def reads_validated_on_arrival(finish, service, call, request, claim):
    """After a wait, a commit does not validate the pages that it only read."""
    expected = {key: version for key, version in request.expected.items() if key in request.writes}
    finish(service, call, structs.replace(request, expected=expected), claim)


@mutant(17, breaks=TableService._store)
def stored_page_by_page(store, service, request):
    """A commit stores its first page before it validates the others."""
    writes = list(request.writes.items())
    if len(writes) < 2 or writes[0][0] in request.expected:
        return store(service, request)
    first = store(service, structs.replace(request, expected={}, writes=dict(writes[:1])))
    return first + store(service, structs.replace(request, writes=dict(writes[1:])))


@mutant(18, breaks=TableService._set_count)
def versions_restart(set_count, service, table, count):
    """A page that is removed and added again has version 0."""
    set_count(service, table, count)
    table.pages = {index: page for index, page in table.pages.items() if index < count}


# -- locks ---------------------------------------------------------------------------------------------------


@mutant(19, breaks=PageLocks.withdraw)
def revoked_while_committing(withdraw, locks, call):
    """A lock can be revoked while its commit waits for invalidations."""
    if call in locks.claims:
        locks.claims[call].committing = False
    return withdraw(locks, call)


@revoked_while_committing.also(PageLocks.release)
def _(release, locks, claim):
    if claim.call in locks.claims:
        release(locks, claim)


@mutant(19, breaks=LockedPage.admits)
def reader_joins_writer(admits, page, claim):
    """A shared lock is granted while the page is locked exclusively."""
    return claim.shared or admits(page, claim)


@mutant(breaks=PageLocks._wait)
def newest_waiter_first(wait, locks, claim, key):
    """A claim joins the proxy of the queue."""
    wait(locks, claim, key)
    if claim.call in locks.claims:
        locks.pages[key].queue.rotate()


@mutant(breaks=PageLocks._would_deadlock)
def only_own_locks_detected(would_deadlock, locks, claim, key):
    """Deadlocks among several threads are not detected."""
    return any(holder.owner == claim.owner for holder in locks.pages[key].holders)


@mutant(breaks=PageLocks.acquire)
def timeout_ignored(acquire, locks, claim, timeout):
    """A claim waits beyond its timeout."""
    acquire(locks, claim, None)


@mutant(breaks=PageLocks.connection_closed, faults=AlwaysFaults)
def dead_claims_kept(connection_closed, locks, connection):
    """The claims of a closed connection stay."""


@mutant(breaks=PageCopies.busy, faults=AlwaysFaults)
def copies_need_no_tick(busy, copies):
    """The timer stops although copies have yet to expire."""
    return False


# -- takeovers -----------------------------------------------------------------------------------------------

_TAKEOVERS = {"style": TakeoverStyle, "faults": AlwaysFaults}


@mutant(37, breaks=StoreHost._reveal, **_TAKEOVERS)
def deposed_store_answers(reveal, host, output, effects):
    """The leader answers its own node's clients without waiting for its backups."""
    host._emit([each for each in output if each[0] == host._replicator.node], [])
    reveal(host, output, effects)


@mutant(38, breaks=StoreHost._is_repeated, **_TAKEOVERS)
def request_executed_again(is_repeated, host, node, message):
    """A new leader executes the commits that the old one has already executed."""
    is_last = message.serial == host._proxies[node].received and not host._dispatcher.postponed
    return is_repeated(host, node, message) and not (is_last and b"CommitPages" in message.body)


@mutant(38, breaks=Dispatcher.postpone, **_TAKEOVERS)
def waiting_request_forgotten(postpone, dispatcher, call, request):
    """A new leader does not know the requests that were waiting."""


@mutant(39, breaks=PageCopies._restore, **_TAKEOVERS)
def copies_expire_at_takeover(restore, copies, serial, saved):
    """A new leader does not wait for the copies that the old one has granted."""
    restore(copies, serial, (*saved[:3], 0.0))


@mutant(39, breaks=PageLocks._restore, **_TAKEOVERS)
def locks_expire_at_takeover(restore, locks, session, connection, number, saved):
    """A new leader revokes the locks that the old one has granted."""
    restore(locks, session, connection, number, (*saved[:3], 0.0))
