"""The SQL tables of ``dsm sql``, derived from the types in `dsm.protocol.wire.monitoring.status`.

Each field becomes a column.  A nested struct, such as the holder of a lock, becomes one column per field,
prefixed with the name of the outer field.  A list of numbers is joined with commas.  For any other list, the
column contains the length, and the items get their own table.
"""

import types
import typing
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from dsm.manager.metadata.options import SYNC_KINDS
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.monitoring import status
from dsm.worker.arrays.page_table import COLUMNS


@dataclass(frozen=True)
class Table:
    """A table: its name, what a row describes, and its columns with their SQLite types."""

    name: str
    about: str
    columns: tuple[tuple[str, str], ...]

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the columns."""
        return tuple(name for name, _ in self.columns)


def _struct_in(kind: Any) -> type[msgspec.Struct] | None:
    """Return the struct type that a field may hold, or None."""
    for each in typing.get_args(kind) if isinstance(kind, types.UnionType) else (kind,):
        if isinstance(each, type) and issubclass(each, msgspec.Struct):
            return each
    return None


def _fields(struct: type[msgspec.Struct]) -> list[str]:
    """Return the fields that become columns.  Only `dsm status` shows the store."""
    return [name for name in struct.__struct_fields__ if name not in ("store", "group_config")]


def _columns(struct: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, str]]:
    hints = typing.get_type_hints(struct)
    for name in _fields(struct):
        kind = hints[name]
        inner = _struct_in(kind)
        if inner is not None:
            yield from _columns(inner, f"{prefix}{name}_")
            continue
        options = typing.get_args(kind) if isinstance(kind, types.UnionType) else (kind,)
        is_text = str in options or _is_number_list(kind)
        yield prefix + name, "TEXT" if is_text else "REAL" if float in options else "INTEGER"


def _values(struct: type[msgspec.Struct], row: Any) -> Iterator[Any]:
    """Yield the values of the columns of `struct`; all are None if `row` is None."""
    hints = typing.get_type_hints(struct)
    for name in _fields(struct):
        value = None if row is None else getattr(row, name)
        inner = _struct_in(hints[name])
        if inner is not None:
            yield from _values(inner, value)
        elif isinstance(value, tuple):
            yield ",".join(map(str, value)) if _is_number_list(hints[name]) else len(value)
        else:
            yield int(value) if isinstance(value, bool) else value


def _is_number_list(kind: Any) -> bool:
    return typing.get_origin(kind) is tuple and typing.get_args(kind)[0] is int


def _table(name: str, about: str, struct: type[msgspec.Struct], *before: tuple[str, str]) -> Table:
    return Table(name, about, (*before, *_columns(struct)))


_NODE: Final = ("node", "INTEGER")
_WORKER: Final = (_NODE, ("worker", "INTEGER"), ("rank", "INTEGER"))
_OBJECT: Final = (
    ("object", "INTEGER"),
    ("kind", "TEXT"),
    ("name", "TEXT"),
    ("role", "TEXT"),
    ("place", "INTEGER"),
)
_TYPES: Final = {"f": "REAL", "U": "TEXT"}

PAGES: Final = Table(
    "pages",
    "a page on a node; faults = faults_read + faults_write",
    (
        ("region", "INTEGER"),
        ("name", "TEXT"),
        *((name, _TYPES.get(COLUMNS[name].kind, "INTEGER")) for name in COLUMNS.names or ()),
        ("faults", "INTEGER"),
    ),
)
NODES: Final = Table(
    "nodes",
    "a node; if answered = 0, most columns are empty",
    (*_columns(status.NodeStatus), ("answered", "INTEGER")),
)
#: Lists of `NodeStatus` that have a table: the type of their items, and what a row describes.  The items do
#: not record which node they belong to, so a column ``node`` comes first.
_OF_NODE: Final[dict[str, tuple[type[msgspec.Struct], str]]] = {
    "workers": (status.WorkerStatus, "a worker process"),
    "regions": (status.RegionStatus, "a region on a node"),
    "pins": (status.PinStatus, "a range of pages pinned by a worker"),
    "transactions": (status.TransactionStatus, "pages in flight, by their directory node"),
    "demands": (status.RevocationStatus, "pages that a node must give to another one"),
}
#: Lists whose items belong to the whole cluster.
_OF_CLUSTER: Final[dict[str, tuple[type[msgspec.Struct], str]]] = {
    "objects": (status.ObjectStatus, "a lock, barrier or other object; each kind also has its own table"),
    "leases": (status.LeaseStatus, "a mapped lease"),
    "unready": (status.Unready, "a region that cannot be opened yet"),
}
_WAITS: Final = _table("waits", "a waiting thread", status.WaitStatus, *_WORKER)
_PARTIES: Final = _table(
    "parties", "a thread that holds an object or waits for it (role)", status.PartyStatus, *_OBJECT
)
_COMPANIES: Final = Table(
    "companies",
    "a leader with its backups",
    (
        *((name, "INTEGER") for name in ("company", "leader", "term")),
        *((name, "TEXT") for name in ("backups", "filling", "state")),
    ),
)

TABLES: Final[tuple[Table, ...]] = (
    PAGES,
    NODES,
    *(_table(name, about, struct, _NODE) for name, (struct, about) in _OF_NODE.items()),
    *(_table(name, about, struct) for name, (struct, about) in _OF_CLUSTER.items()),
    _WAITS,
    _PARTIES,
    _COMPANIES,
)


def object_kinds(cluster: status.ClusterStatus) -> list[str]:
    """Return the kinds of synchronization objects: the built-in kinds, then any others in the cluster."""
    found = {each.kind for node in cluster.nodes for each in node.objects if each.kind.isidentifier()}
    return [*SYNC_KINDS, *sorted(found.difference(SYNC_KINDS))]


def rows(cluster: status.ClusterStatus) -> Iterator[tuple[str, list[tuple[Any, ...]]]]:
    """Yield the name and rows of every table except `pages`."""
    nodes = [(*_values(status.NodeStatus, node), 1) for node in cluster.nodes]
    yield NODES.name, nodes + [_silent_row(node) for node in cluster.silent]
    for name, (struct, _) in _OF_NODE.items():
        items = ((node.node, each) for node in cluster.nodes for each in getattr(node, name))
        yield name, [(number, *_values(struct, each)) for number, each in items]
    for name, (struct, _) in _OF_CLUSTER.items():
        yield name, [tuple(_values(struct, each)) for node in cluster.nodes for each in getattr(node, name)]
    yield (
        _WAITS.name,
        [
            (node.node, worker.worker, worker.rank, *_values(status.WaitStatus, wait))
            for node in cluster.nodes
            for worker in node.workers
            for wait in worker.waits
        ],
    )
    yield (
        _PARTIES.name,
        [row for node in cluster.nodes for each in node.objects for row in _party_rows(each)],
    )
    yield _COMPANIES.name, list(_company_rows(cluster.group_config))


def _company_rows(config: GroupConfig) -> Iterator[tuple[Any, ...]]:
    for it in config.companies:
        members = (",".join(map(str, nodes)) for nodes in (it.backups, it.filling))
        yield (
            it.number,
            it.leader if it.chain else None,
            it.term,
            *members,
            status.company_state(it, config),
        )


def _silent_row(node: status.SilentNode) -> tuple[Any, ...]:
    known = {"address": node.remote, "socket": node.socket, "pid": node.pid, "state": node.state}
    values = {name: value or None for name, value in known.items()} | {"node": node.node, "answered": 0}
    return tuple(map(values.get, NODES.names))


def _party_rows(object: status.ObjectStatus) -> Iterator[tuple[Any, ...]]:
    for role in object.__struct_fields__:
        value = getattr(object, role)
        for place, party in enumerate(value if isinstance(value, tuple) else (value,)):
            if isinstance(party, status.PartyStatus):
                about = (object.object, object.kind, object.name, role, place)
                yield (*about, *_values(status.PartyStatus, party))
