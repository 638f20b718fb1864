"""The synchronization objects of one company, as a state machine that its backups run too.

The leader and its backups execute the same inputs in the same order, so they agree on every holder, queue and
vector time.  They also agree on how many calls of each node were executed, and on the replies that the node
has not acknowledged.  A new leader can therefore continue each node's stream
(`dsm.protocol.replication.stream`).
"""

from collections.abc import Callable
from typing import Any

import msgspec

from dsm.protocol.replication.stream import AnswerLog
from dsm.protocol.sync.home import SavedHome, SyncHome
from dsm.protocol.sync.home_calls import HomeCall, execute_call
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import ObjectTimes, Time

#: The number of objects in one piece of a snapshot.
PIECE_OBJECTS = 2000


class Casualties(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Everything that the cluster has lost so far."""

    nodes: frozenset[int]
    #: Ranks that died with their node.
    lost_ranks: tuple[int, ...]
    #: Ranks whose node has outlived them -> that node.
    missing_ranks: dict[int, int]


class NodeOutlived(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A node has outlived a departed worker, so the worker did not depart because its host failed."""

    node: int
    worker: int


type Input = HomeCall | Casualties | NodeOutlived


class NumberedReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reply in a node's stream."""

    reply: Reply
    serial: int
    #: How many of the node's calls had been executed.
    executed: int


class _Caller(msgspec.Struct, array_like=True):
    """The home's end of one node's stream."""

    executed: int = 0
    replied: int = 0


_decode = msgspec.msgpack.Decoder(
    tuple[SavedHome, tuple[dict[int, Time], Time], dict[int, _Caller], list[NumberedReply], frozenset[int]]
).decode


class SyncMachine:
    """The state of one company, starting from the objects in `home` with their `times`."""

    def __init__(self, home: SyncHome, times: ObjectTimes) -> None:
        self.home = home
        self.times = times
        home.start_replication()
        self._callers: dict[int, _Caller] = {}
        self._replies: AnswerLog[NumberedReply] = AnswerLog()
        self._dead: frozenset[int] = frozenset()
        self._handlers: dict[type, Callable[[Any, int], list[Reply]]] = {
            HomeCall: self._call,
            Casualties: self._casualties,
            NodeOutlived: lambda outlived, now: home.outlived(outlived.node, outlived.worker),
        }

    def save(self) -> list[bytes]:
        """Return the whole state, in pieces that are quick to load."""
        (states, *ranks), (times, for_all) = self.home.save(), self.times.save()
        pieces = []
        for start in range(0, len(states) or 1, PIECE_OBJECTS):
            some = states[start : start + PIECE_OBJECTS]
            their_times = {info.object: times[info.object] for info, _ in some if info.object in times}
            piece = (some, *ranks), (their_times, for_all), self._callers, self.unacknowledged(), self._dead
            pieces.append(msgspec.msgpack.encode(piece))
        return pieces

    def restore(self, piece: bytes) -> None:
        """Load the next piece from `save` into a new machine."""
        home, times, self._callers, replies, self._dead = _decode(piece)
        for it in replies:
            self._replies.restore(it.reply.node, it.serial, it)
        self.home.restore(home)
        self.times.restore(*times)

    def executed(self, node: int) -> int:
        """Return how many numbered calls of a node were executed."""
        return self._caller(node).executed

    def unacknowledged(self) -> list[NumberedReply]:
        """Return the replies that their nodes may not have received."""
        return [reply for _, reply in self._replies.items()]

    def execute(self, given: Input, now: int) -> list[NumberedReply]:
        """Execute one input, and return the replies that are due."""
        due = []
        for reply in self._handlers[type(given)](given, now):
            if reply.node not in self._dead:
                caller = self._caller(reply.node)
                caller.replied += 1
                due.append(NumberedReply(reply, caller.replied, caller.executed))
                self._replies.keep(reply.node, caller.replied, due[-1])
        return due

    def _caller(self, node: int) -> _Caller:
        return self._callers.get(node) or self._callers.setdefault(node, _Caller())

    def _call(self, call: HomeCall, now: int) -> list[Reply]:
        replies = execute_call(self.home, self.times, call, now)
        if call.serial:
            self._caller(call.node).executed = call.serial
            self._replies.forget_below(call.node, call.received + 1)
        return replies

    def _casualties(self, casualties: Casualties, now: int) -> list[Reply]:
        replies = []
        for node in sorted(casualties.nodes - self._dead):
            self._callers.pop(node, None)
            self._replies.remove_caller(node)
            replies += self.home.remove_node(node, now)
        self._dead |= casualties.nodes
        replies += self.home.set_missing_ranks(casualties.missing_ranks)
        return replies + self.home.set_lost_ranks(casualties.lost_ranks)
