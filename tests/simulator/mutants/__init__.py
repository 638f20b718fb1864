"""Mutants: deliberate bugs that the simulator must detect.

A mutant replaces a method while a simulation runs, or text in the C code (`Mutants.in_c`).
It stands in the module of its consistency model, names
the method that it breaks, and gives the numbers of the ordering rules (docs/internals/ordering.md) that no
longer hold with it::

    @mutant(53, breaks=CopyEvictor._is_irreplaceable)
    def dead_keeper_trusted(is_irreplaceable, evictor, keeper):
        \"""A node drops its copies after it has learned of their keeper's death.\"""
        ...

The function takes the original method, then the arguments of that method.  `also` replaces another method of
the same mutant.  Some bugs show only under certain conditions, such as slow links or nodes that crash; these
are keywords of the decorator (see `simulator.cluster.Parts`).
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from simulator.mutants.sources import changed_sources


class Mutant:
    """One deliberate bug."""

    def __init__(self, name: str, about: str, rules: tuple[int, ...], conditions: dict[str, Any]) -> None:
        self.name = name
        #: What is done wrong.
        self.about = about
        #: Numbers of the ordering rules that it breaks.
        self.rules = rules
        #: Parts of the simulation with which the bug shows.
        self.conditions = conditions
        self._changes: list[tuple[type, str, Any]] = []

    def also(self, breaks: Any) -> Callable[[Callable[..., Any]], None]:
        """Replace another method: ``@name.also(SimulatedNode.end)``."""

        def add(function: Callable[..., Any]) -> None:
            owner, attribute = _place(breaks)
            self._changes.append((owner, attribute, _replacement(owner.__dict__[attribute], function)))

        return add

    @contextmanager
    def active(self) -> Iterator[None]:
        """Put the bug in for the duration of a ``with`` block."""
        before = [(owner, name, owner.__dict__[name]) for owner, name, _ in self._changes]
        try:
            for change in self._changes:
                setattr(*change)
            yield
        finally:
            for change in before:
                setattr(*change)


class SourceMutant(Mutant):
    """A deliberate bug in C; see `changed_sources`."""

    folder: str
    changes: tuple[str, ...]

    @contextmanager
    def active(self) -> Iterator[None]:
        """Put the bug in for the duration of a ``with`` block."""
        with changed_sources(self.folder, self.changes), super().active():
            yield


class Mutants(dict[str, Mutant]):
    """The mutants of one consistency model, by name; also the decorator that adds them."""

    def __call__(self, *rules: int, breaks: Any, **conditions: Any) -> Callable[[Callable[..., Any]], Mutant]:
        """Add a mutant that replaces `breaks`, a method or a pair of a class and the name of an attribute."""

        def add(function: Callable[..., Any]) -> Mutant:
            name = function.__name__.replace("_", "-")
            about = (function.__doc__ or "").strip().removesuffix(".")
            mutant = self[name] = Mutant(name, about, rules, conditions)
            mutant.also(breaks)(function)
            return mutant

        return add

    def in_c(
        self,
        name: str,
        about: str,
        rules: tuple[int, ...],
        *changes: str,
        folder: str = "sequential",
        **conditions: Any,
    ) -> Mutant:
        """Add a mutant that replaces text in C."""
        mutant = self[name] = SourceMutant(name, about, rules, conditions)
        mutant.folder, mutant.changes = folder, changes
        return mutant


def _place(breaks: Any) -> tuple[type, str]:
    """Return the class that defines a method, and the name that the method has there."""
    if isinstance(breaks, tuple):
        return breaks
    function = breaks.fget if isinstance(breaks, property) else breaks
    owner, _, name = function.__qualname__.rpartition(".")
    return getattr(sys.modules[function.__module__], owner), name


def _replacement(original: Any, function: Callable[..., Any]) -> Any:
    if isinstance(original, property):
        return property(lambda self: function(original.fget, self))
    if not callable(original):
        return function(original)

    @functools.wraps(original)
    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        return function(original, self, *arguments, **options)

    return call
