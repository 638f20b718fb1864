"""Mutants of release consistency."""

from __future__ import annotations

import numpy as np
from msgspec import structs

from dsm.protocol.coherence.messages import Apply, Flag, Raise, Twin
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.acquirer import Acquirer
from dsm.protocol.coherence.release.fence import Fence, Ticket
from dsm.protocol.coherence.release.flushes import Flushes
from dsm.protocol.coherence.release.home import Home
from dsm.protocol.coherence.release.intervals import Log
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.replicas.holdings import GONE
from dsm.protocol.coherence.release.replicas.home_recovery import HomeRecovery
from dsm.protocol.coherence.release.replicas.replica import RegionReplica
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import count_of, pages_of, runs_of
from dsm.protocol.coherence.release.writer import Writer
from dsm.protocol.sync.lock import LockState
from dsm.protocol.vector_time import join
from dsm.protocol.wire.calls import Op
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.release.backups import SimulatedPageMemory
from simulator.release.cluster import BackedShape, OnePage, SlowSteps
from simulator.release.frames import LiveRegion, TwinningNode, changes_of
from simulator.release.lending import LendingNode
from simulator.release.node import TimedNode
from simulator.release.program import ReleaseStyle
from simulator.world import SlowPages

mutant = Mutants()

_EXCLUSIVE, _SHARED = int(State.EXCLUSIVE), int(State.SHARED)
_HOME = int(Flag.HOME)
_WORD = 8


class Rehoming(ReleaseStyle):
    """Programs write, and ask for homes."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.0, 0.0, 0.0, 0.3)
        style.write_chance = 0.7
        style.weights = (2, 1, 2, 0, 0)
        return style


class Crowded(ReleaseStyle):
    """Threads write neighbouring bytes while others release."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.0, 0.0, 0.0, 0.0)
        style.write_chance = 0.5
        style.clustered = False
        style.weights = (2, 4, 0, 0, 0)
        style.think = 0
        return style


class Pinned(ReleaseStyle):
    """Threads write pinned pages while others release."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.0, 0.4, 0.0, 0.0)
        style.write_chance = 0.95
        style.weights = (2, 3, 2, 0, 0)
        return style


class Locking(ReleaseStyle):
    """Threads mostly use locks."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.write_chance = 0.7
        style.weights = (1, 0, 0, 0, 0)
        return style


class HomeCrashes(AlwaysFaults):
    """Nodes crash while the programs are busy."""

    choices = ((1, 0, 0),)

    def plan(self, cluster):
        self._crash(cluster, self.random.randrange(2 * self.span))


class LaggingBackups(AlwaysFaults):
    """A leader's messages stop reaching its backup, and later the leader crashes."""

    def plan(self, cluster):
        chains = [each.chain for each in cluster.membership.group_config.companies if each.leader > 0]
        if chains:
            cluster.world.after(
                self.random.randrange(self.span), self._lag, (cluster, self.random.choice(chains))
            )

    def _lag(self, what):
        cluster, chain = what
        cluster.network.link(*chain[:2]).cut = True
        cluster.world.after(2_000_000, cluster.nodes[chain[0]].crash)


# -- rule 1: diff from one snapshot ------------------------------------------------------------------------


@mutant(1, breaks=ReleaseRegion.begin_round)
def diff_before_revocation(begin_round, region):
    """A frame is compared with its twin before every worker has lost write access."""
    begin_round(region)
    for token in list(region.writer.lowering):
        region.lowered(token)


@mutant(1, breaks=Writer.made_writable)
def written_before_twin(made_writable, writer, page, count):
    """Workers may write a page before its twin is made."""
    region = writer.region
    region.effects.append(Raise(region.number, page, count, 3))
    made_writable(writer, page, count)


@mutant(1, breaks=TimedNode.collect)
def twin_after_grant(collect, node):
    """The manager makes the twin after the grant."""
    collect(node)
    effects = node.effects
    for index in range(len(effects) - 1):
        if type(effects[index]) is Twin and type(effects[index + 1]) is Raise:
            effects[index], effects[index + 1] = effects[index + 1], effects[index]


@mutant(1, breaks=TwinningNode.new_twin, style=Pinned, timing=SlowSteps, node=TimedNode)
def second_snapshot(new_twin, node, frames, page, copy):
    """The new twin is not the snapshot that was compared, but a later one."""
    return list(frames.frames[page])


# -- rule 2: flush a dirty page before invalidating it -----------------------------------------------------


@mutant(2, breaks=Acquirer.lowered)
def dirty_thrown_away(lowered, acquirer, token):
    """A dirty page that a write notice names is dropped without a diff."""
    clean, dirty = acquirer.lowering[token]
    acquirer.lowering[token] = np.sort(np.concatenate((clean, dirty))), dirty[:0]
    lowered(acquirer, token)


# -- rule 3: keep early flushes in the notices -------------------------------------------------------------


@mutant(3, breaks=Writer.diffed)
def early_flush_unnoticed(diffed, writer, request, changed, parts):
    """Pages that were flushed before the release are missing from the write notices."""
    before = list(writer._changed)
    diffed(writer, request, changed, parts)
    writer._changed = before


@mutant(3, breaks=Writer.end_round)
def own_writes_unnoticed(end_round, writer):
    """Pages that their own home has written are missing from the write notices."""
    pages = pages_of(end_round(writer))
    return runs_of(pages[~writer.region.placement.mine(pages)])


@mutant(breaks=Writer.end_round)
def notice_dropped(end_round, writer):
    """The first write notice of an interval is missing."""
    return end_round(writer)[1:]


@mutant(breaks=ReleaseRegion.end_round)
def deactivated_too_early(end_round, region):
    """Releases skip a region whose pages are still writable."""
    notices = end_round(region)
    region.is_active = False
    return notices


# -- rule 4: acquire after every worker has invalidated ----------------------------------------------------


@mutant(4, breaks=Acquirer.is_busy)
def acquired_too_early(is_busy, acquirer):
    """An acquire completes before the workers have dropped their copies."""
    return False


@mutant(4, breaks=TimedNode.handle_reply)
def woken_unacquired(handle_reply, node, sender, answer):
    """A thread continues before the engine has completed its acquire."""
    thread = node.slots.get(answer.reply.ticket)
    handle_reply(node, sender, answer)
    for reply in list(node.acquiring.values()):
        if reply is answer.reply and thread is not None and thread.waiting:
            node.complete(reply)


@woken_unacquired.also(TimedNode.do_acquired)
def _(do_acquired, node, effect):
    node.acquiring.pop(effect.ticket, None)


@mutant(breaks=Acquirer._revoke)
def pins_ignored_by_acquire(revoke, acquirer, pages):
    """An acquire invalidates pinned pages."""
    pins, acquirer.region.pins = acquirer.region.pins, []
    revoke(acquirer, pages)
    acquirer.region.pins = pins


# -- rule 5: an invalidation voids the data in flight ------------------------------------------------------


@mutant(5, breaks=ReleaseRequester.void_pages, timing=SlowPages)
def voided_fetch_installed(void_pages, requester, pages):
    """Data that left its home before the write that a notice names is installed."""


# -- rule 6: publish notices after the homes have the diffs ------------------------------------------------


@mutant(6, breaks=Writer.is_busy)
def notice_before_acknowledgement(is_busy, writer):
    """An interval closes before the homes have acknowledged its diffs."""
    return bool(writer.lowering)


@mutant(6, breaks=Fence.release, style=Crowded, node=TimedNode)
def round_joined_late(release, fence, ticket, now):
    """A release shares a round that is in progress, which may miss its last writes."""
    if fence._current and fence._current[0].time is None:
        fence._engine.now = now
        fence._current.append(Ticket(ticket, None))
    else:
        release(fence, ticket, now)


@mutant(6, breaks=LendingNode._begin)
def released_unflushed(begin, node, queue):
    """The release of a lock is sent before the writes are at their homes."""
    if queue and queue[0].call.kind == Op.LOCK_RELEASE:
        node._send(queue.popleft(), node.engine.fence.time)
    begin(node, queue)


# -- rule 7: return a cached lock after the deferred release -------------------------------------------------


@mutant(7, breaks=LendingNode.release_deferred, style=Locking)
def owed_release_forgotten(release_deferred, node, number):
    """A cached lock is returned without the deferred release."""
    node.return_lock(number)


@mutant(7, breaks=LendingNode.recalled, style=Locking)
def recall_forgotten(recalled, node, number):
    """A node does not return a lock that its home recalls."""


@mutant(7, breaks=LendingNode.accept_lock, style=Locking)
def crossed_call_forgotten(accept_lock, node, reply, call, timestamp):
    """A node forgets its calls that were on their way to the home when the lock was lent to it."""
    node._unanswered.clear()
    accept_lock(node, reply, call, timestamp)


@mutant(7, breaks=LockState._recall_for, style=Locking)
def lent_twice(recall_for, lock, caller):
    """The home grants a lock that is lent to another node."""
    if caller.node == lock._lent_to:
        return recall_for(lock, caller)
    return [lock._grant(caller, caller.since)]


# -- rule 8: send a page without its unflushed writes ------------------------------------------------------


@mutant(8, breaks=LiveRegion.settled)
def frame_sent(settled, frames, page):
    """The home sends a frame with its unflushed writes."""
    return list(frames.frames[page])


@mutant(breaks=Home._answer)
def reader_forgotten(answer, home, message, page, count, fresh):
    """The home does not add a reader to the copyset."""
    before = home.region.table.copysets.words[page : page + count].copy()
    answer(home, message, page, count, fresh)
    home.region.table.copysets.words[page : page + count] = before


# -- rule 9: store only the changed bytes ------------------------------------------------------------------


@mutant(9, breaks=TwinningNode.changed_bytes)
def whole_pages_sent(changed_bytes, node, frames, page, copy, twin):
    """A diff contains bytes that have not changed."""
    return [(page, offset, byte) for offset, byte in enumerate(copy)] if copy != twin else []


@mutant(9, breaks=TwinningNode.changed_bytes)
def words_sent(changed_bytes, node, frames, page, copy, twin):
    """A diff contains whole words of which only some bytes have changed."""
    words = {offset // _WORD for _, offset, _ in changed_bytes(node, frames, page, copy, twin)}
    return [(page, offset, byte) for offset, byte in enumerate(copy) if offset // _WORD in words]


@mutant(9, breaks=TwinningNode.begin_apply, style=Crowded, timing=SlowSteps, shape=OnePage)
def words_merged(begin_apply, node, effect):
    """The home reads, modifies and writes whole words."""
    frames = node.frames_of(effect.region, effect)
    words = sorted({(page, at // _WORD) for page, at, _ in changes_of(effect.payload, effect.runs)})
    node.merged = [
        (page, offset, frames.frames[page][offset])
        for page, word in words
        for offset in range(word * _WORD, (word + 1) * _WORD)
    ]


@words_merged.also(TwinningNode.finish_apply)
def _(finish_apply, node, effect):
    node.store_bytes(effect, node.merged)
    node.store_bytes(effect, changes_of(effect.payload, effect.runs))


# -- rule 13: move a home only with its page ---------------------------------------------------------------


@mutant(13, breaks=ReleaseRequester.install, style=Rehoming)
def copyset_forgotten(install, requester, message):
    """A new home does not know which nodes have copies."""
    install(requester, structs.replace(message, value=0) if message.flags & _HOME else message)


@mutant(13, breaks=Home._refuse, style=Rehoming)
def refused_acknowledged(refuse, home, node, message, runs):
    """The old home acknowledges a diff instead of refusing it."""
    home._acknowledge(message, count_of(runs))


@mutant(13, breaks=Flushes._retry, style=Rehoming, faults=HomeCrashes)
def diff_dies_with_receiver(retry, flushes, number):
    """A writer does not repeat a diff whose receiver has died."""
    flushes._continue(number)


@mutant(13, breaks=Home.patch, style=Rehoming)
def stored_at_old_home(patch, home, message, runs, payload):
    """A diff is stored at a node that is no longer the home."""
    states = home.region.table.states
    if all(states[page] == _SHARED for page in pages_of(runs)):
        home.region.effects.append(Apply(home.region.number, runs, payload))
        home._acknowledge(message, count_of(runs))
    else:
        patch(home, message, runs, payload)


# -- rule 14: bound the log, and invalidate across gaps ----------------------------------------------------


@mutant(14, breaks=Log.is_complete)
def trimmed_log_believed(is_complete, log, have, upto):
    """Copies survive although the log has forgotten some write notices."""
    return True


# -- rule 15: one vector time per synchronization object ---------------------------------------------------


@mutant(15, breaks=TimedNode.join_time)
def stale_time(join_time, node, number, timestamp):
    """A release does not join its time into that of the object."""


@mutant(15, breaks=TimedNode.join_time)
def time_replaced(join_time, node, number, timestamp):
    """A release replaces the time of the object."""
    node.times._times.pop(number, None)
    join_time(node, number, timestamp)


@mutant(15, breaks=Fence.acquire)
def time_said_early(acquire, fence, ticket, time, now):
    """A release includes the time of an acquire that is not complete."""
    fence.time = join(fence.time, time)
    acquire(fence, ticket, time, now)


# -- rule 32: complete a release only when the backups have its diffs --------------------------------------

_CRASHES = dict(shape=BackedShape, faults=HomeCrashes)
_LAGS = dict(shape=BackedShape, faults=LaggingBackups)


@mutant(32, breaks=RegionReplica.record_diff, style=Locking, **_LAGS)
def acknowledged_before_safe(record_diff, replica, runs, payload, then):
    """A home acknowledges a diff that its backups may not have."""
    record_diff(replica, runs, payload, lambda pages: None)
    then(count_of(runs))


@mutant(32, breaks=Flushes._back_up, **_CRASHES)
def own_writes_not_backed_up(back_up, flushes, number):
    """A home does not send its own writes to its backups."""
    flushes._continue(number)


# -- rule 33: keep a page until its next home is safe ------------------------------------------------------


@mutant(33, breaks=RegionReplica.give, style=Rehoming, **_CRASHES)
def deleted_when_given(give, replica, request, page, count, fresh):
    """The old home deletes a page as soon as it has sent it."""
    give(replica, request, page, count, fresh)
    for holding, pages in replica._by_holding(np.arange(page, page + count)):
        replica.mark(holding, pages, GONE)


# -- rule 34: find the homes together, from safe home claims -----------------------------------------------


@mutant(34, breaks=ReleaseRequester.abandon_all, style=Rehoming, **_CRASHES)
def requests_outlive_home_recovery(abandon_all, requester):
    """A node keeps waiting for answers to its requests from before the home recovery."""


@mutant(34, breaks=HomeRecovery._decide, **_CRASHES)
def resumed_alone(decide, home_recovery, steps):
    """A node repeats its requests before the others are ready."""
    home_recovery._unready = {home_recovery._engine.node}
    decide(home_recovery, steps)


@resumed_alone.also(HomeRecovery._when_safe)
def _(when_safe, home_recovery, step):
    home_recovery._later(step)


# -- rule 35: merge or drop the copies from before a death -------------------------------------------------


@mutant(35, breaks=Fence.distrust_copies, **_LAGS)
def copies_outlive_death(distrust_copies, fence):
    """Nodes keep their copies, although write notices have died with a node."""


@mutant(35, breaks=Flushes.withdraw, **_LAGS)
def own_diff_not_merged(withdraw, flushes, pages):
    """A new leader forgets the diffs that it had sent to the dead one."""
    withdraw(flushes, pages)
    return []


@mutant(35, breaks=SimulatedPageMemory.merge, style=Crowded, **_LAGS)
def dirty_copy_overwritten(merge, memory, page, data):
    """A new leader replaces its dirty copy with the backup."""
    merge(memory, page, data)
    for each in range(page, page + len(data) // memory.page_size):
        memory.region.frames[each][:] = memory.region.twins.get(each, memory.region.frames[each])
