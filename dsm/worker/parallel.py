"""The methods of `Node` that divide a loop of a serial program.  `dsm.worker.loops` implements them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, SupportsIndex

from dsm.base import arguments
from dsm.errors import ClosedError, UsageError
from dsm.worker.loops import runners

if TYPE_CHECKING:
    from dsm.worker.loops.calls import Dispatcher

#: The labels of the values that each runner takes before the function's arguments.
_ONCE, _PARTS = ("the function", ""), ("the body", "the array", "", "")


@functools.lru_cache
def _labels(first: tuple[str, ...], count: int, keywords: str) -> tuple[str, ...]:
    """Name the function and its arguments for errors."""
    positional = (f"argument {position + 1}" for position in range(count))
    return (*first, *positional, *(f"the argument {name!r}" for name in runners.decoded(keywords)))


class ParallelCalls:
    """A base class of `Node`."""

    #: True if `dsm.start` has made this process a rank.
    _is_started = False
    #: True on rank 0 of such a job, except during a parallel call.
    _is_serial = False
    #: Only on that rank, until its node is closed.
    _dispatcher: Dispatcher | None = None

    @property
    def _can_dispatch(self) -> bool:
        """Whether this process runs the serial part of a job that has not ended."""
        return self._is_serial and self._dispatcher is not None and self._dispatcher.is_own

    def _lead(self, dispatcher: Dispatcher | None) -> None:
        """Become rank 0 or, with None, another rank of a serial program."""
        self._is_started, self._is_serial, self._dispatcher = True, dispatcher is not None, dispatcher

    def _serial_dispatcher(self, call: str) -> Dispatcher:
        if not self._is_started:
            raise UsageError(
                f"cannot call {call}: this process has attached with dsm.attach(), so all ranks run the "
                "whole program. Use dsm.start() instead, or divide the loop with node.part() or node.tasks()"
            )
        if not self._is_serial:
            raise UsageError(
                f"cannot call {call} inside a parallel call: all ranks are busy. Use a plain loop here, or "
                "divide it with node.part() or node.tasks()"
            )
        if self._dispatcher is None:
            raise ClosedError(f"cannot call {call}: the job has ended. Call dsm.start() again")
        self._dispatcher.check_thread()
        return self._dispatcher

    def _check_parallel(self, what: str) -> None:
        if not self._is_serial:
            return
        raise UsageError(
            f"cannot use {what} outside a parallel call: only rank 0 runs this part of the program. Each "
            "parallel call already ends like a barrier. Use it in a function that you pass to node.parallel()"
        )

    def _dispatch(
        self, call: str, runner: int, given: Sequence[Any], labels: Sequence[str], columns: Any = None
    ) -> list[Any]:
        dispatcher = self._serial_dispatcher(call)
        if not callable(given[0]):
            raise UsageError(
                f"cannot call {call}: {labels[0]} is {arguments.short_repr(given[0])}. Pass a function"
            )
        try:
            self._is_serial = False
            return dispatcher.call(runner, given, labels, columns)
        finally:
            self._is_serial = True

    def allow_changes[T](self, value: T) -> T:
        """Let the functions of parallel calls change their copies of an object, and return the object.

        Use this for a cache or a scratch buffer of your own.  For a module, class or function, it applies to
        their variables.  Each rank keeps its changes until the serial part changes the object.  Clearing a
        dict that is empty on rank 0 is no change, so prefer `functools.cache` for a cache that you clear.

        Examples
        --------
        >>> known = node.allow_changes({})  # doctest: +SKIP
        """
        self._serial_dispatcher("allow_changes()").sender.allow_changes(value)
        return value

    def parallel[T](self, function: Callable[..., T], *args: Any, **kwargs: Any) -> list[T]:
        """Call ``function(*args, **kwargs)`` once on each rank, and return the results by rank.

        The job must come from `dsm.start`.  The call begins and ends like a barrier.  Inside it, barriers,
        locks and collective operations work as in a program with ranks.

        The function sees the current state of the script, the program's modules and the process.  Shared
        arrays travel by reference.  Other objects are copies, which it must not change; see `allow_changes`.
        But it may set up each rank: what it does to the process, or to variables of the program's modules,
        lasts until the serial part changes them.

        Raises
        ------
        Exception
            The exception of any rank, with that rank's traceback as its cause.  It ends the function on all
            ranks, and so does an interrupt.  The next call works.
        UsageError
            The function changes a private value, or uses one that cannot be pickled.  Or this call is inside
            another one, or outside the main thread.
        BrokenBarrierError
            A rank has died.  The job runs no further calls.

        Examples
        --------
        >>> node.parallel(socket.gethostname)  # doctest: +SKIP
        ['alpha', 'alpha', 'beta', 'beta']
        """
        keywords = runners.encoded(kwargs) if kwargs else ""
        given = function, keywords, *args, *kwargs.values()
        return self._dispatch("parallel()", runners.ONCE, given, _labels(_ONCE, len(args), keywords))

    def parallel_for[T](
        self, n_or_array: Any, body: Callable[..., T], *args: Any, axis: SupportsIndex = 0, **kwargs: Any
    ) -> list[T]:
        """Call ``body(node.part(n_or_array, axis), *args, **kwargs)`` on each rank; return the results.

        Each rank always gets the same slice, so its pages stay on its node.  `parallel` has the other rules,
        except that the body must not change the variables of modules.

        Parameters
        ----------
        n_or_array
            A length, anything that has a shape or a length, or a range.  The slices of a range have its
            indices and its step.
        body
            It gets a slice as its first argument.
        axis
            The axis of the array to divide.

        Examples
        --------
        >>> total = sum(node.parallel_for(a, lambda rows: a[rows].sum()))  # doctest: +SKIP
        """
        keywords = runners.encoded(kwargs) if kwargs else ""
        given = body, *runners.extent(n_or_array, axis), keywords, *args, *kwargs.values()
        return self._dispatch("parallel_for()", runners.PARTS, given, _labels(_PARTS, len(args), keywords))

    def map[T](self, function: Callable[..., T], items: Iterable[Any], *more: Iterable[Any]) -> list[T]:
        """Return ``list(map(function, items, *more))``; a rank that is faster gets more items.

        An item travels only to the rank that runs it, and has its own stream of the global random generators.
        A call that takes more than a second shows a progress bar on a terminal or in a notebook.
        `parallel_for` has the other rules.

        Examples
        --------
        >>> results = node.map(simulate, range(1000))  # doctest: +SKIP
        """
        iterables = items, *more
        may_change = any(map(self._serial_dispatcher("map()").sender.is_changeable, iterables))
        return self._dispatch(
            "map()", runners.TASKS, (function, may_change), _ONCE, runners.columns(iterables)
        )
