"""Notices if the exception of a failed access stays in a thread pool's future, and the program never looks.

Reading one such exception is enough: `Executor.map` raises only the first one, and the program may recover.

Futures have no hook for this, so the first failed access adds a descriptor for the attribute with their
outcome.  If Python renames that attribute, the descriptor has no effect.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable

#: The module, class and attribute where each kind of future stores an exception.
_OUTCOMES = (
    ("concurrent.futures", "Future", "_exception"),
    ("multiprocessing.pool", "ApplyResult", "_value"),
)


def knows_futures() -> bool:
    """Return whether futures store their exceptions in the expected attributes."""
    for module, name, attribute in _OUTCOMES:
        cls = getattr(importlib.import_module(module), name, object)
        functions = (each for each in vars(cls).values() if hasattr(each, "__code__"))
        if not any(attribute in each.__code__.co_names for each in functions):
            return False
    return True


class UnreadErrors:
    """Tracks the exceptions in futures for which `find` returns an error."""

    def __init__(self, find: Callable[[BaseException], BaseException | None]) -> None:
        self._find = find
        self.reset()

    def reset(self) -> None:
        """Forget all errors."""
        #: The first error, until the program reads any of them.
        self.first: BaseException | None = None
        self._was_read = False

    def watch_futures(self) -> None:
        """Track the kinds of futures that the program has imported."""
        for module, name, attribute in _OUTCOMES:
            cls = getattr(sys.modules.get(module), name, None)
            if cls is not None and not hasattr(cls, attribute):
                setattr(cls, attribute, self._descriptor(attribute))

    def _descriptor(self, attribute: str) -> property:
        def read(future: object) -> object:
            if attribute not in vars(future):
                raise AttributeError(attribute)
            outcome = vars(future)[attribute]
            if isinstance(outcome, BaseException) and self._find(outcome):
                self._was_read, self.first = True, None
            return outcome

        def store(future: object, outcome: object) -> None:
            if isinstance(outcome, BaseException) and (error := self._find(outcome)) and not self._was_read:
                self.first = self.first or error
            vars(future)[attribute] = outcome

        return property(read, store)
