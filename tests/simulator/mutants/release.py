"""Mutants of release consistency."""

from __future__ import annotations

from dsm.protocol.replication.pages.updates import UpdateBackups
from dsm.protocol.sync.lock import LockState
from dsm.protocol.wire.calls import Op
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.release.cluster import BackedShape, SmallPages
from simulator.release.eviction import CrampedNode
from simulator.release.lending import LendingNode
from simulator.release.program import ReleaseStyle

mutant = Mutants()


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


class Sparing(ReleaseStyle):
    """Threads write their own cells, and get write access to many more pages."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.3, 0.0, 0.0, 0.0)
        style.write_chance = 0.4
        style.weights = (1, 2, 0, 0, 0)
        return style


class ManyBackedPages(BackedShape, SmallPages):
    """Regions with replicas and many pages, so that most pages have few users."""


class Locking(ReleaseStyle):
    """Threads mostly use locks."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.write_chance = 0.7
        style.weights = (1, 0, 0, 0, 0)
        return style


class BusyCrashes(AlwaysFaults):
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


class CrashesWhileSaving(AlwaysFaults):
    """A node crashes while the pages of a release are on their way to its backups."""

    def plan(self, cluster):
        for node in cluster.membership.survivors()[1:][-1:]:
            node.dies_while_saving = True


class DeathsInQuickSuccession(AlwaysFaults):
    """A second node dies during the recovery from the first death.  With one replica, pages may be lost."""

    def plan(self, cluster):
        mortal = cluster.membership.survivors()[1:]
        when = self.random.randrange(2_000_000)
        for node in self.random.sample(mortal, min(2, len(mortal))):
            cluster.world.after(when, node.crash)
            when += self.random.randrange(2 * cluster.membership.notice)


# -- rule 2: release memory before the call leaves ---------------------------------------------------------


@mutant(2, breaks=LendingNode._begin)
def released_unflushed(begin, node, queue):
    """The release of a lock is sent before the subscribers have the writes."""
    if queue and queue[0].call.kind == Op.LOCK_RELEASE:
        node._send(queue.popleft(), node.engine.fence.time)
    begin(node, queue)


# -- rule 3: return a cached lock after the deferred release -------------------------------------------------


@mutant(3, breaks=LendingNode.release_deferred, style=Locking)
def owed_release_forgotten(release_deferred, node, number):
    """A cached lock is returned without the deferred release."""
    node.return_lock(number)


@mutant(3, breaks=LendingNode.recalled, style=Locking)
def recall_forgotten(recalled, node, number):
    """A node does not return a lock that its home recalls."""


@mutant(3, breaks=LendingNode.accept_lock, style=Locking)
def crossed_call_forgotten(accept_lock, node, reply, call, timestamp):
    """A node forgets its calls that were on their way to the home when the lock was lent to it."""
    node._unanswered.clear()
    accept_lock(node, reply, call, timestamp)


@mutant(3, breaks=LockState._recall_for, style=Locking)
def lent_twice(recall_for, lock, caller):
    """The home grants a lock that is lent to another node."""
    if caller.node == lock._lent_to:
        return recall_for(lock, caller)
    lock.holders.clear()
    return lock._apply(Op.LOCK_ACQUIRE, caller, 0, 0)


# -- replicas ----------------------------------------------------------------------------------------------

_CRASHES = dict(shape=BackedShape, faults=BusyCrashes, node=CrampedNode, style=Crowded)
_LAGS = _CRASHES | dict(faults=LaggingBackups)
_RESTORES = _CRASHES | dict(shape=ManyBackedPages, style=Sparing)
_LOSSES = _RESTORES | dict(faults=DeathsInQuickSuccession)


@mutant(25, breaks=UpdateBackups._when_safe, **_LAGS)
def released_before_safe(when_safe, backups, step):
    """A release ends as soon as its pages are on their way to the backups."""
    step()


@mutant(29, breaks=UpdateBackups.note_report, **_RESTORES | dict(faults=CrashesWhileSaving))
def time_of_the_dead_ignored(note_report, backups, node, time):
    """A new backup can get a lower timestamp than the last one of a dead node."""
    note_report(backups, node, 0)


def _add(rule, name, about, *change, **conditions):
    mutant.in_c(name, about, (rule,), *change, folder="updates", **conditions)


# fmt: off
_add(25, "saved-before-acknowledgements", "Two writers each save a page without the other's change",
     "is_empty(&updates->status.awaited) && !awaits_backups(updates)",
     "!awaits_backups(updates) && is_empty(&updates->status.awaited)",
     shape=BackedShape, style=Crowded)
_add(26, "copies-outlive-death", "Copies keep the different parts of a dead writer's release",
     "} else if (has_copy(region, page) && !is_lost(region, page) &&", "} else if (false &&", **_LAGS)
_add(26, "unsaved-change-stays", "A worker can write to a page whose backup lacks a dead writer's change",
     "if (run.region->has_recovered)", "if (false)", **_RESTORES | dict(faults=LaggingBackups))
_add(29, "lost-page-looks-untouched", "A page starts afresh after its directory and its backups were lost",
     "mark_losses(run);", "", **_LOSSES)
_add(30, "abandoned-message-handled", "Messages from before a recovery are handled after it",
     "if (is_abandoned(updates, sender, &header))", "if (false)", **_CRASHES)
_add(30, "left-copy-reported", "A node keeps a copy that it had asked to leave before the recovery",
     "READING || region->states[page] == LEAVING) { dsm_drop_copy", "READING) { dsm_drop_copy", **_CRASHES)
# fmt: on
