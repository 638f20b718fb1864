"""Lets a new coordinator answer a repeated question without executing it again.

If a question changes the metadata, its answer is stored with the change.  The asking node later confirms that
it has received the answer, which is then deleted.  Other questions are simply executed again.
"""

from collections import defaultdict
from collections.abc import Callable

from dsm.manager.coordinator.interface import Answer
from dsm.manager.metadata.embedded import MetadataStore
from dsm.protocol.replication.stream import AnswerLog
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.memory import heaps, mapped_leases

#: These take effect immediately, but are answered only when all nodes have dropped the regions.
_DESTRUCTIVE = (control.DestroyRegion, heaps.DestroyHeap, mapped_leases.ReleaseLease)
#: These are safe to execute again.  A stored answer could name an object that has since been destroyed.
_REPEATABLE = (control.OpenSync, control.CloseSync, control.DestroySync)


class AnswerBook:
    """Decides which answers go into an `AnswerLog`, and keeps that log in the store."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._saved = store.records("answers", dict[tuple[int, int], meta.CoordinatorAnswer])
        self._log: AnswerLog[meta.Reply] = AnswerLog(self._save)
        for (node, number), saved in self._saved.items():
            self._log.restore(node, number, saved.body)
        #: By node: the answers to delete with the next change, so that a lookup never causes a write.
        self._received: defaultdict[int, list[int]] = defaultdict(list)
        #: Repeated answers that wait for `resume`; None afterwards.
        self._held: list[Callable[[], None]] | None = []

    def execute(
        self, node: int, ask: meta.WorkerQuestion, handle: Callable[[Answer], None], send: Answer
    ) -> None:
        """Call ``handle(answer)`` unless a predecessor has, and `send` the answer once it is durable."""
        store, key = self._store, (node, ask.number)
        self._received[node] += [number for number in ask.received if self._log.find(node, number)]
        if known := self._log.find(*key):
            if self._held is None:
                store.when_durable(lambda: send(known))
            else:
                self._held.append(lambda: send(known))
            return
        before = store.version()
        after: int | None = None

        def answer(reply: meta.Reply) -> None:
            has_changed = before != (store.version() if after is None else after)
            if has_changed and not isinstance(ask.body, _REPEATABLE):
                self._record(key, reply)
            store.when_durable(lambda: send(reply))

        handle(answer)
        after = store.version()
        if before != after and isinstance(ask.body, _DESTRUCTIVE) and not self._log.find(*key):
            self._record(key, meta.Finished())

    def resume(self) -> None:
        """Start repeating answers, now that the predecessor's announcements are complete."""
        held, self._held = self._held, None
        for send in held or ():
            self._store.when_durable(send)

    def remove_node(self, node: int) -> None:
        """Delete the answers for a dead node."""
        self._log.remove_caller(node)

    def _record(self, key: tuple[int, int], reply: meta.Reply) -> None:
        self._log.keep(*key, reply)
        while self._received:
            self._log.forget(*self._received.popitem())

    def _save(self, node: int, number: int) -> None:
        if reply := self._log.find(node, number):
            self._saved[node, number] = meta.CoordinatorAnswer(reply)
        else:
            del self._saved[node, number]
