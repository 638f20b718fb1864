"""Writes the coordinator's changes to etcd in order, and holds back its output until etcd has them.

One key, the *head*, lists the members; the first of them is the coordinator.  Every transaction replaces the
head, on condition that it still has the value that the writer left there (ordering rule 35).  So a deposed
coordinator cannot write, and a transaction whose answer was lost can be sent again.

All changes since the previous write form a batch, which takes effect as a whole.  A batch that exceeds etcd's
limits for one transaction is first staged under other keys, and then moved into place.

This module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

HEAD = "election/head"
DATA = "data/"
_STAGED = "staged/"
#: By default, etcd accepts 128 operations and 1.5 MiB in a transaction.  Moving a key takes two operations.
SLICE_KEYS = 60
_SLICE_BYTES = 1 << 19

Entries = dict[str, bytes]
#: New values by key; None deletes a key.
Changes = dict[str, bytes | None]


class Head(msgspec.Struct, frozen=True):
    """The value that every transaction compares and replaces."""

    #: The live nodes in ascending order; empty until the metadata is complete.
    members: tuple[int, ...] = ()
    #: Counts the transactions; 0 if etcd has no head.
    serial: int = 0
    #: True if the staged keys are a complete batch, and therefore in effect.
    staged: bool = False

    def encode(self) -> bytes:
        """Return the value in etcd; empty for no head."""
        return msgspec.json.encode(self) if self.serial else b""


def head_of(entries: Entries) -> Head:
    """Return the head among keys that were read from etcd."""
    return msgspec.json.decode(entries[HEAD], type=Head) if HEAD in entries else Head()


class EtcdRequest(NamedTuple):
    """One transaction: write if the head is as expected, then read in either case."""

    #: Prefix of the keys to read.
    read: str
    writes: Changes
    #: None accepts any head that exists.
    expected: Head | None = None


#: ``send(request, then)`` later calls ``then(entries)``.  If no answer comes, it calls ``then(None)`` after a
#: pause; the request may have been executed, or may still be.
SendToEtcd = Callable[[EtcdRequest, Callable[[Entries | None], None]], None]


def swap_head(send: SendToEtcd, old: Head, new: Head, writes: Changes, then: Callable[[Head], None]) -> None:
    """Write at most once, retrying until etcd answers.  `then` gets the head, which is `new` on success."""
    request = EtcdRequest(HEAD, {**writes, HEAD: new.encode()}, old)

    def answered(entries: Entries | None) -> None:
        if entries is None:
            send(request, answered)
        else:
            then(head_of(entries))

    send(request, answered)


class EtcdJournal:
    """The writes of one coordinator.

    Parameters
    ----------
    send
        Sends a request to etcd.
    soon
        Runs a callback after the current event, so that no batch ends in the middle of a decision.
    entries
        The cluster's keys when this node became the coordinator; empty for a new cluster.
    refused
        Called with the head if etcd refuses a write.  The journal then stops until `rewrite`.
    """

    def __init__(
        self,
        send: SendToEtcd,
        soon: Callable[[Callable[[], None]], None],
        entries: Entries,
        refused: Callable[[Head], None],
    ) -> None:
        self._send = send
        self._soon = soon
        self._refused = refused
        self._head = head_of(entries)
        #: The members and the data, including the batch that is being written.
        self.members = self._head.members
        self.data = below(DATA, entries)
        #: Returns the members, and the changes since the previous call.  Values must not be empty.
        self.collect: Callable[[], tuple[tuple[int, ...], Changes]]
        #: Counts the calls of `touch`: all, those in a batch, and those whose batch etcd has.
        self.version = self._collected = self._durable = 0
        self._is_writing = False
        #: Callbacks in order, each with the version that it waits for.
        self._held: deque[tuple[int, Callable[[], None]]] = deque()
        #: Transactions to send: the members and `staged` of the new head, and the writes.
        self._steps: deque[tuple[tuple[int, ...], bool, Changes]] = deque()
        self._recover({key: value or None for key, value in below(_STAGED, entries).items()})

    def follow(self, collect: Callable[[], tuple[tuple[int, ...], Changes]]) -> None:
        """Start recording the changes of the store that was restored from `data`."""
        self.collect = collect

    def touch(self) -> None:
        """Note that `collect` has a change to report."""
        self.version += 1
        if not self._is_writing:
            self._is_writing = True
            self._soon(self._begin_batch)

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call `then` once etcd has all changes so far, and after earlier callbacks (ordering rule 34)."""
        if self._held or self._durable < self.version:
            self._held.append((self.version, then))
        else:
            then()

    def rewrite(self) -> None:
        """Write everything again, after etcd refused a write because the cluster's keys had expired."""
        serial, self._head = self._head.serial + 1, Head()
        self._steps.clear()
        self._schedule(dict(self.data))
        self._write(serial + 1)

    def _recover(self, staged: Changes) -> None:
        """Finish or discard the batch that the previous coordinator was writing."""
        if self._head.staged:
            self._apply(staged)
            self._plan_move(staged)
        else:
            for part in _slices(staged):
                self._steps.append((self.members, False, _prefixed(_STAGED, dict.fromkeys(part))))

    def _apply(self, changes: Changes) -> None:
        for key, value in changes.items():
            if value is None:
                self.data.pop(key, None)
            else:
                self.data[key] = value

    def _begin_batch(self) -> None:
        self._collected = self.version
        self.members, changes = self.collect()
        changes = {key: value for key, value in changes.items() if value != self.data.get(key)}
        self._apply(changes)
        self._schedule(changes)
        self._write(self._head.serial + 1)

    def _schedule(self, changes: Changes) -> None:
        parts = list(_slices(changes))
        if len(parts) <= 1:
            self._steps.append((self.members, False, _prefixed(DATA, changes)))
            return
        for part in parts:
            staged: Changes = {_STAGED + key: value or b"" for key, value in part.items()}
            self._steps.append((self._head.members, False, staged))
        self._plan_move(changes)

    def _plan_move(self, changes: Changes) -> None:
        for part in _slices(changes):
            writes = _prefixed(DATA, part) | _prefixed(_STAGED, dict.fromkeys(part))
            self._steps.append((self.members, True, writes))

    def _write(self, serial: int) -> None:
        members, staged, writes = self._steps.popleft()
        new = Head(members, serial, staged)

        def written(head: Head) -> None:
            if head != new:
                self._refused(head)
                return
            self._head = head
            if self._steps:
                self._write(serial + 1)
            else:
                self._end_batch()

        swap_head(self._send, self._head, new, writes, written)

    def _end_batch(self) -> None:
        self._durable = self._collected
        while self._held and self._held[0][0] <= self._durable:
            self._held.popleft()[1]()
        self._is_writing = self._durable < self.version
        if self._is_writing:
            self._begin_batch()


def below(prefix: str, entries: Entries) -> Entries:
    """Return the entries whose keys start with `prefix`, without the prefix."""
    return {key.removeprefix(prefix): value for key, value in entries.items() if key.startswith(prefix)}


def _prefixed(prefix: str, changes: Changes) -> Changes:
    return {prefix + key: value for key, value in changes.items()}


def _slices(changes: Changes) -> Iterator[Changes]:
    """Divide changes into parts that fit into one transaction each."""
    part: Changes = {}
    size = 0
    for key, value in changes.items():
        if len(part) == SLICE_KEYS or size > _SLICE_BYTES:
            yield part
            part, size = {}, 0
        part[key] = value
        size += len(value or b"")
    if part:
        yield part
