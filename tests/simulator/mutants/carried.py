"""Mutants of carried diffs, for the model ``release``."""

from __future__ import annotations

from dsm.coherence.release.carrier import Carrier
from dsm.coherence.release.runs import NO_PAGES, pages_of, union
from dsm.coherence.release.updates import Updates
from dsm.coherence.release.writer import Writer
from simulator.mutants.release import Crowded, Locking, mutant
from simulator.release.cluster import OnePage, ReleaseShape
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
    carrier._pages = NO_PAGES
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


@mutant(83, breaks=Updates._crossed, style=SameBytes, shape=OnePage)
def crossed_update_applied(crossed, updates, *arguments):
    """Two nodes write the same byte, and each keeps the other's value."""
    return []
