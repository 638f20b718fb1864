"""Notices if the exception of a failed access stays in a thread pool's future, and the program never looks.

Reading one such exception excuses all futures that exist by then: `Executor.map` raises only its first one,
and the program may recover.  So each read starts a new *generation* of futures.

Futures have no hook for this, so the first failed access adds a descriptor for the attribute with their
outcome.  If Python renames that attribute, the descriptor has no effect.
"""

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
        is_replaceable = isinstance(getattr(cls, attribute, property()), property)
        if not is_replaceable or not any(attribute in each.__code__.co_names for each in functions):
            return False
    return True


class UnreadErrors:
    """Tracks the exceptions in futures for which `find` returns an error."""

    def __init__(self, find: Callable[[BaseException], BaseException | None]) -> None:
        self._find = find
        self.reset()

    def reset(self) -> None:
        """Forget all errors."""
        self._generation = 0
        self._errors: dict[int, BaseException] = {}

    def first(self) -> BaseException | None:
        """Return the first error that no read has excused."""
        return self._errors.get(self._generation)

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
                self._errors.clear()
                self._generation += 1
            return outcome

        def store(future: object, outcome: object) -> None:
            fields = vars(future)
            if not isinstance(outcome, BaseException):  # the constructor's initial value, or a result
                fields.setdefault("_dsm_generation", self._generation)
            elif not fields.get("_success") and (error := self._find(outcome)):  # raised, not returned
                self._errors.setdefault(fields.get("_dsm_generation", 0), error)
            fields[attribute] = outcome

        return property(read, store)
