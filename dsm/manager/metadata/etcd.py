"""A metadata store that survives its coordinator: the embedded store, mirrored in etcd.

Every row and every record is one key.  The store answers from memory, and its journal writes the changed keys
in the background.
"""

from collections.abc import Callable, Iterator, MutableMapping
from functools import partial
from typing import Any

from msgspec import json, msgpack

from dsm.base.limits import ADDRESS_HIGH, ADDRESS_LOW
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.metadata.journal import Changes, EtcdJournal, below
from dsm.manager.metadata.regions import RegionTable
from dsm.protocol.memory.addresses import AddressRange
from dsm.protocol.wire.companies import GroupConfig


class EtcdStore(MetadataStore):
    """A `MetadataStore` in etcd.

    It continues from the journal's data.  The other parameters, those of `MetadataStore`, apply only to a new
    cluster.
    """

    def __init__(
        self,
        journal: EtcdJournal,
        ranks: int = 0,
        address_low: int = ADDRESS_LOW,
        address_high: int = ADDRESS_HIGH,
    ) -> None:
        super().__init__(ranks, address_low, address_high)
        self._journal = journal
        #: Changed key -> a function that returns its value, or None if it was deleted.
        self._changed: dict[str, Callable[[], object]] = {}
        journal.follow(self._collect)
        database = self._database
        query = "SELECT name FROM sqlite_master WHERE type = 'table' AND name != 'sqlite_sequence'"
        tables = [name for (name,) in database.execute(query)]
        if journal.data:
            self._load(tables)
        database.create_function("changed", 2, self._row_changed)
        for table in tables:
            for event, row in (("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")):
                database.execute(
                    f"CREATE TEMP TRIGGER {table}_{event} AFTER {event} ON {table} "
                    f"BEGIN SELECT changed('{table}', {row}.rowid); END"
                )
        self._row_changed("cluster", 1)
        for member in self.members():
            if member.node not in journal.members:  # it was expelled by the election, or was still joining
                self.remove_member(member.node)

    def version(self) -> int:
        """Return a number that grows with every change."""
        return self._journal.version

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call `then` once etcd has all changes so far; see `MetadataStore.when_durable`."""
        self._journal.when_durable(then)

    def records[Key, Value](self, name: str, kind: type[dict[Key, Value]]) -> MutableMapping[Key, Value]:
        """Return a mapping that is kept in etcd; see `MetadataStore.records`."""
        key_type, value_type = kind.__args__  # type: ignore[attr-defined]
        keys, values = json.Decoder(key_type), msgpack.Decoder(value_type)
        saved = below(f"{name}/", self._journal.data)
        items = {keys.decode(key): values.decode(value) for key, value in saved.items()}
        return _WatchedMapping(
            items, lambda key: self._change(f"{name}/{json.encode(key).decode()}", partial(items.get, key))
        )

    def mark_joined(self, node: int) -> None:
        """Make a joining node live.  This begins an epoch, because nodes ignore an epoch that they know."""
        super().mark_joined(node)
        self._database.execute("UPDATE cluster SET epoch = epoch + 1")

    def set_group_config(self, group_config: GroupConfig) -> None:
        """Replace the companies, which begins a new epoch."""
        super().set_group_config(group_config)
        self._change("group_config", self.group_config)

    def _change(self, key: str, read: Callable[[], object]) -> None:
        self._changed[key] = read
        self._journal.touch()

    def _row_changed(self, table: str, row: int) -> None:
        query = f"SELECT * FROM {table} WHERE rowid = ?"
        self._change(f"{table}/{row}", lambda: self._database.execute(query, (row,)).fetchone())
        self._change("counters", self._counters)

    def _counters(self) -> tuple[Any, ...]:
        addresses = self.regions.addresses
        numbers = self._database.execute("SELECT * FROM sqlite_sequence").fetchall()
        return self._ranks, (addresses.low, addresses.high), numbers

    def _collect(self) -> tuple[tuple[int, ...], Changes]:
        values = {key: read() for key, read in self._changed.items()}
        self._changed.clear()
        changes = {key: None if value is None else msgpack.encode(value) for key, value in values.items()}
        return self.nodes(), changes

    def _load(self, tables: list[str]) -> None:
        data = self._journal.data
        self._ranks, addresses, numbers = msgpack.decode(data["counters"])
        if "group_config" in data:
            self._group_config = msgpack.decode(data["group_config"], type=GroupConfig)
        with self._database.transaction() as database:
            database.execute("DELETE FROM cluster")
            database.executemany("INSERT INTO sqlite_sequence VALUES (?, ?)", numbers)
            for table in tables:
                for row in map(msgpack.decode, below(f"{table}/", data).values()):
                    database.execute(f"INSERT INTO {table} VALUES ({', '.join('?' * len(row))})", row)
        self.regions = RegionTable(database, self, AddressRange(*addresses))


class _WatchedMapping[Key, Value](MutableMapping[Key, Value]):
    """A dictionary that reports each key that is set or deleted."""

    def __init__(self, items: dict[Key, Value], changed: Callable[[Key], None]) -> None:
        self._items = items
        self._changed = changed

    def __getitem__(self, key: Key) -> Value:
        return self._items[key]

    def __setitem__(self, key: Key, value: Value) -> None:
        self._items[key] = value
        self._changed(key)

    def __delitem__(self, key: Key) -> None:
        del self._items[key]
        self._changed(key)

    def __iter__(self) -> Iterator[Key]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)
