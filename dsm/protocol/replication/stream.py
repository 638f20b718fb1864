"""Calls that take effect exactly once, even if their receiver dies (ordering rules 31, 34 and 38).

The caller numbers its calls in a `CallStream`, and repeats the unacknowledged ones for a new leader.  The
receiver keeps each answer in an `AnswerLog`, which it replicates together with the call's changes, until the
caller has confirmed it.  So a new leader answers a repeated call without executing it again.  The backups of
synchronization objects execute the calls too, and so fill their logs themselves.

A stream is used in one of two ways:

* **In order** (`accept`), for synchronization and the store.  Replies are numbered too, and each message
  acknowledges all earlier ones in the other direction.  The stream behaves like a link that never broke, so
  cancelling or undoing a call works as it does without replicas.
* **In any order** (`complete`), for heaps and the coordinator.  Only its own answer acknowledges a call,
  because a waiting call is not replicated.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from dsm.errors import WireError
from dsm.protocol.replication.tracker import RecordKind

#: ``transmit(call, serial, received)`` passes a call to the leader, which may reply before this returns.
type Transmit[Call] = Callable[[Call, int, int], None]


class CallStream[Call]:
    """One node's calls to one service of a leader.  `accept` reports acknowledged calls to `on_executed`."""

    def __init__(
        self, transmit: Transmit[Call], on_executed: Callable[[Call], None] = lambda _: None
    ) -> None:
        self._transmit = transmit
        self._on_executed = on_executed
        self._serial = self._received = 0
        #: The unacknowledged calls that the leader was sent, by ascending serial number.
        self.sent: OrderedDict[int, Call] = OrderedDict()
        self._unsent: deque[tuple[int, Call]] = deque()

    @property
    def oldest(self) -> int:
        """The lowest serial number in `sent`, which must not be empty."""
        return next(iter(self.sent))

    def send(self, call: Call) -> None:
        """Number a call and send it."""
        self._serial += 1
        self._unsent.append((self._serial, call))
        self._flush()

    def redirect(self, transmit: Transmit[Call]) -> None:
        """Repeat the unacknowledged calls for a new leader."""
        self._transmit = transmit
        self._unsent.extendleft(reversed(self.sent.items()))
        self.sent.clear()
        self._flush()

    def _flush(self) -> None:
        while self._unsent:
            serial, call = self._unsent.popleft()
            self.sent[serial] = call
            self._transmit(call, serial, self._received)

    def accept(self, serial: int, executed: int) -> bool:
        """Count a reply, and return whether it is new.  With the serial number 0, it only acknowledges calls.

        Raises
        ------
        WireError
            The reply is out of order.
        """
        if serial > self._received + 1 or executed > self._serial:
            raise WireError(f"a leader sent reply {serial} to call {executed} out of order")
        while self.sent and self.oldest <= executed:
            self._on_executed(self.sent.popitem(last=False)[1])
        is_new = serial > self._received
        self._received += is_new
        return is_new

    def complete(self, serial: int) -> Call | None:
        """Return the call that an answer belongs to; None if it has been answered before."""
        return self.sent.pop(serial, None)


class AnswerLog[Answer]:
    """The answers that may not have reached their callers.

    ``on_change(caller, serial)`` is called after an answer was added or removed, so that it is replicated.
    """

    def __init__(self, on_change: Callable[[int, int], None] = lambda caller, serial: None) -> None:
        self._on_change = on_change
        self._kept: defaultdict[int, OrderedDict[int, Answer]] = defaultdict(OrderedDict)

    def items(self) -> Iterator[tuple[tuple[int, int], Answer]]:
        """Yield the answers with their callers and serial numbers."""
        for caller, answers in self._kept.items():
            for serial, answer in answers.items():
                yield (caller, serial), answer

    def records(self, answer_type: Any) -> RecordKind:
        """Describe the log for a `ChangeTracker`."""
        return RecordKind(answer_type, lambda: (key for key, _ in self.items()), self.find, self.restore)

    def find(self, caller: int, serial: int) -> Answer | None:
        """Return an answer if it is in the log."""
        return answers.get(serial) if (answers := self._kept.get(caller)) else None

    def restore(self, caller: int, serial: int, answer: Answer) -> None:
        """Add an answer of an earlier leader."""
        self._kept[caller][serial] = answer

    def keep(self, caller: int, serial: int, answer: Answer) -> None:
        """Add a new answer."""
        self._kept[caller][serial] = answer
        self._on_change(caller, serial)

    def forget(self, caller: int, serials: Iterable[int]) -> None:
        """Remove answers that the caller has confirmed one by one."""
        for serial in serials:
            if self.find(caller, serial) is not None:
                del self._kept[caller][serial]
                self._on_change(caller, serial)

    def forget_below(self, caller: int, serial: int) -> None:
        """Remove the earliest answers, until one has at least this serial number."""
        answers = self._kept.get(caller)
        while answers and next(iter(answers)) < serial:
            self._on_change(caller, answers.popitem(last=False)[0])

    def remove_caller(self, caller: int) -> None:
        """Remove the answers for a dead node."""
        for serial in self._kept.pop(caller, ()):
            self._on_change(caller, serial)
