"""Keeps the order of a set on another rank, where its strings and objects have other hashes."""

from collections.abc import Iterator
from typing import Any


class _Ordered:
    """Iterates in the order that the set had on its sender."""

    _base: Any
    _order: list[Any]

    def __iter__(self) -> Iterator[Any]:
        order = self._order
        if len(order) != self._base.__len__(self) or not self._base.issuperset(self, order):
            kept = [each for each in order if self._base.__contains__(self, each)]
            order = self._order = [*kept, *self._base.difference(self, kept)]
        return iter(order)

    def __repr__(self) -> str:
        items = f"{{{repr(list(self))[1:-1]}}}"
        return repr(self._base()) if not self else items if self._base is set else f"frozenset({items})"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._base, (list(self),)


class _Set(_Ordered, set[Any]):
    _base = set

    def __setstate__(self, items: list[Any]) -> None:
        self._order = items
        self.update(items)


class _FrozenSet(_Ordered, frozenset[Any]):
    _base = frozenset

    def __init__(self, items: list[Any]) -> None:
        self._order = items


TYPES = frozenset({set, frozenset, _Set, _FrozenSet})


class Carrier:
    """Arrives as the set.  A pickler offers no other way to reduce a built-in type."""

    def __init__(self, items: Any) -> None:
        self._items = items

    def __reduce__(self) -> tuple[Any, ...]:
        items, is_frozen = list(self._items), isinstance(self._items, frozenset)
        if all(type(each) is int for each in items) and list(set(items)) == items:
            return frozenset if is_frozen else set, (items,)
        return (_FrozenSet, (items,)) if is_frozen else (_Set, (), items)  # its items may refer to it
