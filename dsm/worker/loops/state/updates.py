"""Describes the entries and variables of a call that the other ranks lack."""

from typing import Any

import numpy as np

from dsm.worker.loops.pickles import opaque
from dsm.worker.loops.pickles.snapshots import LARGE_BYTES
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import kinds
from dsm.worker.loops.state.catalog import Variable, in_order
from dsm.worker.loops.state.messages import Assignment, Call, Definition, Fallback, Part
from dsm.worker.loops.state.reach import Reach

_KIND_NUMBERS = {kind: number for number, kind in enumerate(kinds.ALL)}


class Update:
    """Fills in a `Call`.  Nothing counts as sent until `commit`, so an interrupt can abandon it."""

    def __init__(self, reach: Reach, call: Call) -> None:
        self._catalog = catalog = reach.catalog
        #: The large parts of the definitions.
        self.large: list[Any] = []
        #: Where the ranks find a large part, by its id.  Equal ones are one object; see `snapshots.stored`.
        self._places: dict[int, Part] | None = None
        self._entries = [entry for entry in reach.entries if not entry.is_sent]
        self._assigned = _assigned(reach)
        for variable in self._assigned:
            variable.sent = UNBOUND
        call.dropped = list(catalog.dropped)
        call.assignments = [
            Assignment(it.holder.number, it.name, None, Fallback.FAIL)
            for it in catalog.unbound
            if it.holder.number in catalog.by_number
        ] + [Assignment(it.holder.number, it.name, it.reference, how) for it, how in self._assigned.items()]
        call.definitions = definitions = list[Definition]()
        for entry in self._entries:
            leaves, parts = None, list(map(self._part, entry.parts))
            if origin := entry.origin:
                leaves = origin.holder.number, origin.name, list(map(opaque.describe, entry.leaves))
            definitions.append(
                Definition(entry.number, _KIND_NUMBERS[entry.kind], entry.label, parts, leaves)
            )

    @property
    def has_data(self) -> bool:
        """Whether a new value may have replaced an old one."""
        return any(entry.kind in (kinds.COPY, kinds.FIXED) for entry in self._entries)

    def _part(self, part: bytearray) -> Part:
        if len(part) < LARGE_BYTES:
            return part
        if self._places is None:
            self._places = {
                id(each): (entry.number, position)
                for entry in (self._catalog.by_number | self._catalog.dropped).values()
                if entry.is_sent
                for position, each in enumerate(entry.parts)
            }
        if id(part) not in self._places:
            self._places[id(part)] = len(self.large)
            self.large.append(np.frombuffer(part, np.uint8))
        return self._places[id(part)]

    def commit(self) -> None:
        """Record that the ranks have the call."""
        for entry in self._entries:
            entry.is_sent = True
        for variable, fallback in self._assigned.items():
            if fallback is Fallback.FAIL or not (variable.entry and variable.entry.leaves):
                variable.sent = variable.reference
        self._catalog.forget_dropped()


def _assigned(reach: Reach) -> dict[Variable, Fallback]:
    """Return the variables to assign, in an order in which rebuilding a value finds those that it needs."""
    assigned = {}
    for variable, error in reach.variables.items():
        if variable.per_rank or (variable.reference == variable.sent and not error):
            continue
        fallback = Fallback.FAIL if variable in reach.needed else Fallback.DELETE
        if variable in reach.assigned and not variable.holder.is_of_script:
            fallback = Fallback.KEEP
        if error and fallback is Fallback.FAIL:
            raise error
        if not (error and fallback is Fallback.KEEP):
            assigned[variable] = fallback
    if len(assigned) < 2 or all(map(_is_simple, assigned)):
        return assigned
    order = {each: position for position, each in enumerate(in_order([*reach.entries, *assigned]))}
    return dict(sorted(assigned.items(), key=lambda it: -1 if _is_simple(it[0]) else order[it[0]]))


def _is_simple(variable: Variable) -> bool:
    """Return whether a rank can assign a variable without running code that may need other variables."""
    entries = [variable.entry, *variable.entry.links] if variable.entry else []
    return not variable.holder.kind.has_cache and not any(
        it.snapshot or it.kind.has_cache or it.kind is kinds.FIXED for it in entries
    )
