"""Replicates state that can be written as keys and values.

Backups only store the records.  The service rebuilds its own structures from them when it takes over.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import msgspec

from dsm.base.limits import FILL_STEP_BYTES
from dsm.errors import WireError
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.companies import Topic

Key = tuple[int | str, ...]
#: A key and its new value; None deletes the key.
Record = tuple[Key, bytes | None]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Record]).decode
#: Prefixes of the parts of a large batch.  An undivided batch starts with a MessagePack array.
_BEGIN, _PART, _END = b"<", b"+", b">"


@dataclass(eq=False, repr=False)
class Ledger:
    """The records of one service."""

    #: Where the ledger registers.
    _replicator: Replicator
    _topic: Topic
    #: ``records(company)`` yields all records on the leader.  The state may change between two records, and
    #: each record must be current when it is yielded.
    _records: Callable[[int], Iterable[Record]]
    #: ``restore(company, records)`` rebuilds the state when this node takes over.
    _restore: Callable[[int, dict[Key, bytes]], None]

    def __post_init__(self) -> None:
        self._copies: dict[int, dict[Key, bytes]] = {}
        #: By company: the parts of a large batch that have arrived so far.
        self._parts: defaultdict[int, list[bytes]] = defaultdict(list)
        self._replicator.register(self._topic, self)

    def write(self, company: int, records: list[Record]) -> None:
        """Send records to the backups.  Each backup stores all of them or none."""
        data = _encode(records)
        parts = [data]
        if len(data) > FILL_STEP_BYTES:
            starts = range(0, len(data), FILL_STEP_BYTES)
            parts = [_BEGIN, *(_PART + data[start : start + FILL_STEP_BYTES] for start in starts), _END]
        for part in parts:
            self._replicator.record(company, self._topic, part)

    def snapshot(self, company: int) -> Iterator[bytes]:
        """Yield all records in batches."""
        batch: list[Record] = []
        size = 0
        for key, value in self._records(company):
            batch.append((key, value))
            size += len(value or b"") + 64
            if size >= FILL_STEP_BYTES:
                yield _encode(batch)
                batch, size = [], 0
        if batch:
            yield _encode(batch)

    def apply(self, company: int, change: bytes) -> None:
        """Store a batch of records.  A large batch takes effect when its last part arrives."""
        if change.startswith(_PART):
            self._parts[company].append(change[1:])
            return
        parts = self._parts.pop(company, ())  # a leader may have died halfway through a batch
        if change == _BEGIN:
            return
        try:
            records = _decode(b"".join(parts) if change == _END else change)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise WireError(f"malformed records of company {company}: {error}") from None
        copy = self._copies.setdefault(company, {})
        for key, value in records:
            if value is None:
                copy.pop(key, None)
            else:
                copy[key] = value

    def forget(self, company: int) -> None:
        """Delete a company's records."""
        self._copies.pop(company, None)

    def take_over(self, company: int) -> None:
        """Hand a company's records to the service."""
        self._restore(company, self._copies.pop(company, {}))
