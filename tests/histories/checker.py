"""Checks that a history is strictly serializable.  For operations on one page, that means linearizable.

The checker searches for a serial order that explains every result, and in which an operation that ended
before another one started comes first.  An operation with an unknown outcome may take effect at any time
after its start, or never.  Two shortcuts make long histories practical, and neither loses a valid order:

* An operation that changes nothing is placed as soon as it fits.
* A page is not overwritten while a remaining operation needs a version or a value that cannot return.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec


class PageOperation(msgspec.Struct, omit_defaults=True, repr_omit_defaults=True):
    """One atomic step, as its caller saw it.  The dictionaries are keyed by page."""

    caller: str
    start: int
    #: None if the outcome is unknown.
    end: int | None = None
    #: The values and versions that pages had just before the step, and versions that they did not have.
    values: dict[int, int] = {}
    versions: dict[int, int] = {}
    wrong_versions: dict[int, int] = {}
    #: New values.  Each write increments the version of its page.
    writes: dict[int, int] = {}
    #: The new number of pages.
    resize: int | None = None
    #: A page that did not exist.
    missing: int | None = None


class TableState(NamedTuple):
    """The specification: a table that runs one operation at a time."""

    size: int
    values: tuple[int, ...]
    versions: tuple[int, ...]

    def after(self, step: PageOperation) -> TableState | None:
        """Return the next state, or None if the operation cannot have its result in this one."""
        if (
            any(self.versions[page] != version for page, version in step.versions.items())
            or any(self.values[page] != value for page, value in step.values.items())
            or any(self.versions[page] == version for page, version in step.wrong_versions.items())
            or any(page >= self.size for page in (*step.values, *step.versions, *step.writes))
            or (step.missing is not None and step.missing < self.size)
        ):
            return None
        size = self.size if step.resize is None else step.resize
        values, versions = list(self.values), list(self.versions)
        cleared = {page: 0 for page in range(size, self.size) if versions[page]}
        for page, value in (step.writes | cleared).items():
            values[page] = value
            versions[page] += 1
        return TableState(size, tuple(values), tuple(versions))


class NotSerializable(AssertionError):
    """No serial order explains the history."""


class Undecided(AssertionError):
    """The search reached its limit without finding a serial order."""


class SerialPrefix(NamedTuple):
    """The beginning of an order: the first `started` operations, except those that are `pending`."""

    started: int
    pending: frozenset[int]
    table: TableState


class OrderSearch:
    """The steps of the search.  Operations are numbered in the order of their starts."""

    def __init__(self, history: Iterable[PageOperation]) -> None:
        self.steps = sorted(history, key=lambda step: step.start)
        self.ends = [math.inf if step.end is None else step.end for step in self.steps]
        written = Counter(pair for step in self.steps for pair in step.writes.items())
        #: The completed operations that saw a page with a version, or with a value that is written only once.
        self._saw_version: dict[tuple[int, int], list[int]] = defaultdict(list)
        self._saw_value: dict[tuple[int, int], list[int]] = defaultdict(list)
        for number, step in enumerate(self.steps):
            if step.end is not None:
                for pair in step.versions.items():
                    self._saw_version[pair].append(number)
                for pair in step.values.items():
                    if pair[1] and written[pair] == 1:
                        self._saw_value[pair].append(number)

    def with_reads(self, started: int, pending: Iterable[int], table: TableState) -> SerialPrefix:
        """Extend a prefix by all reads that fit.  Its pending operations are those that may come next."""

        def stays(number: int) -> bool:
            step = self.steps[number]
            return bool(step.writes) or step.resize is not None or table.after(step) is None

        left = set(filter(stays, pending))
        horizon = min((self.ends[number] for number in left), default=math.inf)
        while started < len(self.steps) and self.steps[started].start <= horizon:
            if stays(started):
                left.add(started)
                horizon = min(horizon, self.ends[started])
            started += 1
        return SerialPrefix(started, frozenset(left), table)

    def extensions(self, prefix: SerialPrefix) -> Iterator[SerialPrefix]:
        """Yield the prefixes that have one more change, beginning with the change that ended first."""
        started, pending, table = prefix
        for number in sorted(pending, key=self.ends.__getitem__):
            after = table.after(self.steps[number])
            if after is None or (after == table and self.steps[number].end is None):
                continue
            left = pending - {number}
            if not any(other >= started or other in left for other in self._witnesses(table, after)):
                yield self.with_reads(started, left, after)

    def _witnesses(self, before: TableState, after: TableState) -> Iterator[int]:
        for page, version in enumerate(before.versions):
            if version != after.versions[page]:
                yield from self._saw_version.get((page, version), ())
                yield from self._saw_value.get((page, before.values[page]), ())

    def explain(self, prefix: SerialPrefix) -> str:
        """Describe a dead end: the operations that could come next, and later ones that block them."""
        started, pending, table = prefix
        lines = [f"the longest order has {started - len(pending)} operations and leads to {table}. Next:"]
        for number in sorted(pending, key=self.ends.__getitem__):
            lines.append(f"  {self.steps[number]}")
            witnesses = self._witnesses(table, table.after(self.steps[number]) or table)
            if (last := max(witnesses, default=-1)) >= started:
                lines.append(f"    overwrites a page that is seen later by {self.steps[last]}")
        return "\n".join(lines)


def check_history(history: Iterable[PageOperation], pages: int, max_dead_ends: int = 200_000) -> None:
    """Return if the history is strictly serializable; otherwise raise `NotSerializable` or `Undecided`.

    The table begins with `pages` pages of value 0 and version 0, and never has more.
    """
    search = OrderSearch(history)
    longest = search.with_reads(0, (), TableState(pages, (0,) * pages, (0,) * pages))
    stack, seen = [iter([longest])], set()
    while stack:
        prefix = next(stack[-1], None)
        if prefix is None:
            stack.pop()
        elif all(search.steps[number].end is None for number in prefix.pending):
            return
        elif len(seen) - len(stack) >= max_dead_ends:
            raise Undecided(f"no serial order after {max_dead_ends} dead ends: {search.explain(longest)}")
        elif prefix not in seen:
            seen.add(prefix)
            longest = max(longest, prefix, key=lambda each: each.started)
            stack.append(search.extensions(prefix))
    raise NotSerializable(f"the history is not strictly serializable: {search.explain(longest)}")
