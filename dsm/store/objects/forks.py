"""Keeps the objects that a forked child inherits alive until the child exits.

Inherited arrays point into shared memory, but the store counts only the parent's references.  The parent
therefore keeps them until it reads the end of a pipe that the child and its descendants hold open.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence

from dsm.system.processes import fork_hooks


class ForkKeeper:
    """At each fork, keeps the result of ``references()`` on behalf of the child."""

    def __init__(self, references: Callable[[], Sequence[object]]) -> None:
        self._references = references
        #: The pipes of the forks in progress, by thread.
        self._pipes: dict[int, tuple[int, int]] = {}
        #: By the read end of the pipe.
        self._kept: dict[int, Sequence[object]] = {}

    def install(self) -> None:
        """Register the fork handlers."""
        os.register_at_fork(before=self._before, after_in_parent=self._in_parent)
        fork_hooks.in_child.append(self._in_child)

    def _before(self) -> None:
        if references := self._references():
            reader, _ = self._pipes[threading.get_ident()] = os.pipe()
            self._kept[reader] = references

    def _in_parent(self) -> None:
        if pipe := self._pipes.pop(threading.get_ident(), None):
            reader, writer = pipe
            os.close(writer)
            threading.Thread(target=self._await_exit, args=(reader,), name="dsm-fork", daemon=True).start()

    def _await_exit(self, reader: int) -> None:
        os.read(reader, 1)
        del self._kept[reader]
        os.close(reader)

    def _in_child(self) -> None:
        self._pipes.pop(threading.get_ident(), None)  # this write end stays open
        for descriptor in (*self._kept, *(writer for _, writer in self._pipes.values())):
            os.close(descriptor)
        self._pipes.clear()
        self._kept.clear()
