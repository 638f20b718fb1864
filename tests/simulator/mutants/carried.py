"""Mutants of carried diffs, for the model ``release``."""

from __future__ import annotations

from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.carried.carrier import Carrier
from dsm.protocol.coherence.release.carried.exchanges import Exchanges
from dsm.protocol.coherence.release.carried.privatizer import Privatizer
from dsm.protocol.coherence.release.carried.updates import Updates
from dsm.protocol.coherence.release.flushes import Flushes
from dsm.protocol.coherence.release.runs import NO_PAGES, pages_of, union
from dsm.protocol.coherence.release.writer import Writer
from simulator.mutants.release import Crowded, HomeCrashes, Locking, mutant
from simulator.release.cluster import OnePage, ReleaseShape
from simulator.release.exchanges import EXCHANGING
from simulator.release.program import ReleaseStyle
from simulator.world import SlowPages


class SameBytes(ReleaseStyle):
    """Threads write the same bytes between barriers."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.0, 0.0, 0.0, 0.0)
        style.write_chance = 0.7
        style.weights = (0, 1, 0, 0, 3)
        style.barriers = True
        return style


class Restless(Locking):
    """Homes keep moving between the sections of locks."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.calls = (0.0, 0.0, 0.0, 0.15)
        return style


class FourWriters(ReleaseShape):
    """Four nodes write the same page."""

    @classmethod
    def draw(cls, random):
        shape = cls(4, 2, 1, steps=60)
        shape.regions.append(OnePage.draw_region(random, 1, 4))
        return shape


@mutant(breaks=Carrier.end_round, style=Crowded)
def carried_page_forgotten(end_round, carrier):
    """A carried page stays writable, but is left out of the next round."""
    carrier.pages = NO_PAGES
    return end_round(carrier)


# -- rule 81: an update covers a notice only if it has all changes of that page and interval ---------------


@mutant(81, breaks=Carrier.end_round, style=Locking, shape=FourWriters)
def one_interval_for_both(end_round, carrier):
    """Carried diffs share their interval with early flushes of the same pages."""
    return union([end_round(carrier), Writer.end_round(carrier.region.writer)])


@mutant(81, breaks=Carrier.diffed, style=Locking, shape=FourWriters, timing=SlowPages)
def half_a_page_covers(diffed, carrier, number, changed, pages, parts):
    """Each payload counts as an update, although a page is split between two."""
    for part in parts:
        diffed(carrier, number, changed, pages_of(part[0]), [part])


@mutant(81, breaks=Updates.unpatched, style=Locking, shape=FourWriters)
def any_update_covers(unpatched, updates, interval, pages):
    """An update also covers the notices of other intervals."""
    others = [each for patched in updates._patched.values() for each in patched]
    return updates._without(unpatched(updates, interval, pages), others)


# -- rule 82: accept updates only from the home that sent the copy -----------------------------------------


@mutant(82, breaks=Updates.receive, style=Restless, shape=FourWriters, timing=SlowPages)
def update_from_old_home(receive, updates, home, *arguments):
    """A late update from a former home patches a newer copy."""
    updates.region.sources[:] = home + 1
    receive(updates, home, *arguments)


# -- rule 83: ignore an update that crosses a diff of the same bytes ---------------------------------------


@mutant(83, breaks=Flushes.crossed, style=SameBytes, shape=OnePage)
def crossed_update_applied(crossed, flushes, *arguments):
    """Two nodes write the same byte, and each keeps the other's value."""
    return []


@mutant(83, breaks=Exchanges._patchable, **EXCHANGING)
def crossed_exchange_applied(patchable, exchanges, pages, is_copy, *arguments):
    """Two partners write the same byte, and each keeps the other's value."""
    return is_copy & ~exchanges.region.pinned(pages)


# -- rule 86: omit a notice only if the page's only other holder has applied the diff -----------------------


@mutant(86, breaks=ReleaseBase.has_sole_copy, **EXCHANGING)
def third_copy_ignored(has_sole_copy, region, node, pages):
    """A home accepts an exchange although another node has a copy too."""
    return region.placement.mine(pages)


@mutant(86, breaks=Carrier._conditions, **EXCHANGING)
def new_reader_ignored(conditions, carrier):
    """A home keeps exchanging a page that a third node has fetched."""
    return carrier.region.table.states[carrier.pages].tobytes()


@mutant(86, breaks=Flushes._end_exchange, **EXCHANGING)
def refusal_unnoticed(end_exchange, flushes, flush):
    """Refused pages get no write notice."""
    end_exchange(flushes, flush)
    flushes.unexchanged.clear()


# -- rule 87: keep a home while an exchange is in flight ----------------------------------------------------


@mutant(87, breaks=Flushes.awaits_partner, timing=SlowPages, **EXCHANGING)
def home_overtakes_exchange(awaits_partner, flushes, page, count):
    """A home moves while its exchange is in flight."""
    return False


# -- rule 88: swap homes only between equal copies ----------------------------------------------------------


@mutant(88, breaks=Privatizer.receive, **EXCHANGING)
def stale_copy_becomes_home(receive, privatizer, message, pages, is_equal):
    """A home hands over a page without comparing it."""
    receive(privatizer, message, pages, lambda page: True)


@mutant(88, breaks=Privatizer.accepted, **EXCHANGING)
def refused_home_taken(accepted, privatizer, flush):
    """A writer takes a home that its partner has kept."""
    flush.detours.clear()
    accepted(privatizer, flush)


@mutant(breaks=Flushes.repeat, faults=HomeCrashes, timing=SlowPages, **EXCHANGING)
def dead_partner_awaited(repeat, flushes, node=None):
    """A release keeps waiting for a partner that has died."""
    if not flushes.awaits_partner(0, flushes._region.table.pages):
        repeat(flushes, node)
