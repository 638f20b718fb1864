"""The methods of `Node` that divide a loop of a serial program.  `dsm.worker.loops` implements them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from dsm.base import arguments
from dsm.errors import ClosedError, UsageError
from dsm.worker.loops import runners

T = TypeVar("T")

#: The names of the function and its first arguments in errors.
_NAMES, _LOOP_NAMES, _MAP_NAMES = ("the function",), ("the body", "the range"), ("the function", "the items")


class ParallelCalls:
    """A base class of `Node`."""

    #: True if `dsm.start` has made this process a rank.
    _is_started = False
    #: True on rank 0 of such a job, except during a parallel call.
    _is_serial = False
    #: The `dsm.worker.loops.calls.Dispatcher` of that rank, until its node is closed.
    _dispatcher: Any = None

    def _lead(self, dispatcher: Any) -> None:
        """Become rank 0 or, with None, another rank of a serial program."""
        self._is_started, self._is_serial, self._dispatcher = True, dispatcher is not None, dispatcher

    def _serial_dispatcher(self, call: str) -> Any:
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

    def _dispatch(self, call: str, runner: int, given: Sequence[Any], names: Sequence[str]) -> list[Any]:
        dispatcher = self._serial_dispatcher(call)
        if not callable(given[0]):
            raise UsageError(
                f"cannot call {call}: {names[0]} is {arguments.short_repr(given[0])}. Pass a function"
            )
        try:
            self._is_serial = False
            results: list[Any] = dispatcher.call(runner, given, names)
        finally:
            self._is_serial = True
        return results

    def allow_changes(self, value: T) -> T:
        """Let the functions of parallel calls change their copies of an object, and return the object.

        Use this for an object that changes when it is only read, as models, data frames and sparse matrices
        may.  Each rank keeps its changes until the serial part changes the object.

        Examples
        --------
        >>> model = node.allow_changes(KNeighborsRegressor().fit(x, y))  # doctest: +SKIP
        """
        self._serial_dispatcher("allow_changes()").allow_changes(value)
        return value

    def parallel(self, function: Callable[..., T], *args: Any) -> list[T]:
        """Call ``function(*args)`` once on each rank, and return the results by rank.

        The job must come from `dsm.start`.  The call begins and ends like a barrier.  Inside it, barriers,
        locks and collective operations work as in a program with ranks.

        The function gets the current values of its arguments, closure and global variables.  Shared arrays
        travel by reference.  Other objects are copies, which it must not change; see `allow_changes`.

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
        return self._dispatch("parallel()", runners.ONCE, (function, *args), _NAMES)

    def parallel_for(self, n_or_array: Any, body: Callable[..., T], *args: Any) -> list[T]:
        """Call ``body(node.part(n_or_array), *args)`` on each rank, and return the results by rank.

        Each rank always gets the same slice, so its pages stay on its node.  `parallel` has the other rules.

        Examples
        --------
        >>> total = sum(node.parallel_for(a, lambda rows: a[rows].sum()))  # doctest: +SKIP
        """
        return self._dispatch(
            "parallel_for()", runners.PARTS, (body, runners.extent(n_or_array), *args), _LOOP_NAMES
        )

    def map(self, function: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
        """Return ``[function(item) for item in items]``; a rank that is faster gets more items.

        Every rank receives all items, so keep large data in shared arrays.  A call that takes more than a
        second shows a progress bar on a terminal or in a notebook.  `parallel` has the other rules.

        Examples
        --------
        >>> results = node.map(simulate, range(1000))  # doctest: +SKIP
        """
        listed = runners.listed(items)
        results: list[Any] = [None] * len(listed)
        for share in self._dispatch("map()", runners.TASKS, (function, listed), _MAP_NAMES):
            for index, result in share.items():
                results[index] = result
        return results
