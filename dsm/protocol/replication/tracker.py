"""Turns a service's own structures into the records of a `Ledger`, and back.

The service describes each kind of record once, and marks a key whenever it changes the state behind it.  The
values are read only when the records are sent, so they are always current.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from dsm.protocol.replication.ledger import Key, Record

_encode = msgspec.msgpack.Encoder().encode


class RecordKind(NamedTuple):
    """How to save and restore one table of a service."""

    value_type: Any
    keys: Callable[[], Iterable[Key]]
    #: ``read(*key)`` returns the value, or None if there is no such record.
    read: Callable[..., Any]
    #: ``restore(*key, value)`` is called for each record, in ascending order of keys.
    restore: Callable[..., object]


class ChangeTracker:
    """The kinds of records of a service, and the keys that have changed.  It starts inactive."""

    def __init__(self) -> None:
        self.active = False
        #: By name, in the order in which they are restored.
        self.kinds: dict[int | str, RecordKind] = {}
        self.changed: dict[Key, None] = {}

    def keep(
        self, name: str, value_type: Any, table: dict[Any, Any], restore: Callable[..., object] | None = None
    ) -> None:
        """Add a kind whose records are the items of a dict."""
        self.kinds[name] = RecordKind(value_type, lambda: zip(table), table.get, restore or table.__setitem__)

    def mark(self, *key: int | str) -> None:
        """Note that a record was added, changed or removed.  The key starts with the name of its kind."""
        if self.active:
            self.changed[key] = None

    def _record(self, key: Key) -> Record:
        value = self.kinds[key[0]].read(*key[1:])
        return key, None if value is None else _encode(value)

    def changes(self) -> list[Record]:
        """Return the records that were marked since the last call."""
        changed, self.changed = self.changed, {}
        return list(map(self._record, changed))

    def records(self) -> Iterator[Record]:
        """Yield all records.  The state may change between two of them."""
        for name, kind in self.kinds.items():
            for key in list(kind.keys()):
                yield self._record((name, *key))

    def restore(self, records: dict[Key, bytes]) -> None:
        """Rebuild an empty service."""
        by_kind = defaultdict(list)
        for key in records:
            by_kind[key[0]].append(key)
        for name, kind in self.kinds.items():
            decode = msgspec.msgpack.Decoder(kind.value_type).decode
            for key in sorted(by_kind[name]):
                kind.restore(*key[1:], decode(records[key]))
