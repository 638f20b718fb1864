"""A simulated thread that runs random operations on versioned pages, and records what it sees.

Its methods are generators.  They yield a connection and a request to wait for the answer, a number to sleep
for that many nanoseconds, or None between two operations.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Generator, Iterator
from typing import Any

from dsm.errors import ConflictError, DSMError, LeaseExpiredError, NodeLostError, UsageError, WaitTimeoutError
from dsm.services.protocol.store import cache
from dsm.services.protocol.wire.store.framing import Withdraw, value_of
from dsm.services.protocol.wire.store.pages import GetVersion, RenewLock, ResizeTable
from histories.checker import PageOperation
from simulator.pages.client import SimulatedClient
from simulator.pages.store import PAGE_LENGTH, SECOND, TABLE, SimulatedSocket
from simulator.world import Violation

Running = Generator[Any, Any, Any]
_TIMEOUTS = (None, None, 0.0, 0.05, 1.0)
_DURATIONS = (0.02, 0.3, 3.0)


class PageStyle:
    """The sizes from which a seed chooses, and the mix of operations."""

    pages: tuple[int, ...] = (1, 2, 3, 5)
    clients: tuple[int, ...] = (2, 3, 4)
    threads: tuple[int, ...] = (1, 2, 3)
    #: Weights of read, version, update, transact, lock and resize.
    weights: tuple[float, ...] = (8, 1, 4, 4, 6, 0.6)
    #: Whether the store is replicated and moves in every seed, instead of every fourth.
    moves = False


class TakeoverStyle(PageStyle):
    """The same programs, with a store that moves."""

    moves = True


def _single(request: Any) -> Running:
    return (yield request)


class PageThread:
    """Adds its operations to `history`, and counts their outcomes in `tally`."""

    def __init__(
        self,
        client: SimulatedClient,
        style: type[PageStyle],
        history: list[PageOperation],
        tally: Counter[str],
    ) -> None:
        self.client, self._history, self._tally = client, history, tally
        self._store, self._world, self._random = client.store, client.world, client.world.random
        self.number = next(client.store.numbers)
        self.finished = False
        self._weights = style.weights
        self._locks = 0
        self._program = self._main()
        self._resume()

    def _resume(self, answer: Any = None) -> None:
        match next_step := self._program.send(answer):
            case (sock, request):
                self.client.ask(sock, request, self._resume)
            case int():
                self._world.after(next_step, self.client.perform, self._resume)
            case None if not self.finished:
                self.client.schedule(self._resume)

    def _main(self) -> Running:
        for _ in range(12):
            yield
            yield from self._any_operation()
        self.finished = True
        yield

    def _any_operation(self) -> Running:
        kinds = self._read, self._version, self._update, self._transact, self._lock, self._resize
        [kind] = self._random.choices(kinds, self._weights)
        outcome = "done"
        try:
            yield from kind(self._random.randrange(self._store.pages))
        except (ConflictError, LeaseExpiredError, NodeLostError, UsageError, WaitTimeoutError) as error:
            outcome = type(error).__name__
        self._tally[f"{kind.__name__[1:]}: {outcome}"] += 1

    def _run(self, steps: Running, held: SimulatedSocket | None = None) -> Running:
        """Run the steps of an operation, on a borrowed connection unless the thread holds one for it."""
        try:
            request = next(steps)
            while True:
                sock = held or self.client.borrow()
                answer = yield sock, request
                if not held:
                    self.client.give_back(sock)
                request = steps.send(value_of(answer))
        except StopIteration as stop:
            return stop.value

    @contextlib.contextmanager
    def _recorded(self, highest_page: int | None, **fields: Any) -> Iterator[PageOperation]:
        step = PageOperation(f"thread {self.number}", self._world.events, **fields)
        self._history.append(step)
        try:
            yield step
        except NodeLostError:
            raise
        except DSMError as error:
            step.versions, step.writes, step.end = {}, {}, self._world.events
            step.missing = highest_page if isinstance(error, UsageError) else None
            raise
        step.end = self._world.events

    # -- operations --------------------------------------------------------------------------------------

    def _read(self, page: int) -> Running:
        with self._recorded(page) as step:
            data, step.versions[page] = yield from self._run(self.client.cache.read(page, self.client.now))
            step.values[page] = int.from_bytes(data)
        return step.versions[page]

    def _version(self, page: int) -> Running:
        with self._recorded(page) as step:
            step.versions[page] = yield from self._run(_single(GetVersion((TABLE, page))))

    def _update(self, page: int) -> Running:
        expected = {page: (yield from self._read(page))} if self._random.random() < 0.4 else {}
        yield from self._commit(expected, [page])

    def _transact(self, page: int) -> Running:
        random, pages, expected = self._random, range(self._store.pages), {}
        for each in [page, random.choice(pages)][: random.randrange(3)]:
            expected.setdefault(each, (yield from self._read(each)))
        yield from self._commit(expected, random.sample(pages, random.randint(0, min(3, len(pages)))))

    def _commit(
        self, expected: dict[int, int], pages: list[int], sock: Any = None, lock: int | None = None
    ) -> Running:
        writes = {page: self._world.fresh_value() for page in pages}
        steps = cache.commit(
            {TABLE: self.client.cache},
            {(TABLE, page): version for page, version in expected.items()},
            {(TABLE, page): value.to_bytes(PAGE_LENGTH) for page, value in writes.items()},
            self.number,
            self._random.choice(_TIMEOUTS),
            lock,
        )
        with self._recorded(max([*expected, *pages], default=None), versions=expected, writes=writes) as step:
            versions = yield from self._run(steps, sock)
        for page, version in zip(pages, versions, strict=True):
            if step.versions.setdefault(page, version - 1) != version - 1:
                raise Violation(f"{step} gave page {page} version {version}")

    def _lock(self, page: int) -> Running:
        random, sock = self._random, self.client.borrow()
        shared, duration, timeout = (
            random.random() < 0.35,
            random.choice(_DURATIONS),
            random.choice(_TIMEOUTS),
        )
        steps = self.client.cache.lock(page, shared, duration, self.number, timeout)
        try:
            with self._recorded(page) as step:
                lock, (data, step.versions[page]) = yield from self._run(steps, sock)
                step.values[page] = int.from_bytes(data)
        except DSMError as error:
            if isinstance(error, ConflictError) and not self._locks and self._store.knows_threads:
                raise Violation(f"thread {self.number} holds no lock, but got: {error}") from None
            self.client.give_back(sock)
            raise
        yield from self._hold(sock, lock)
        if shared or random.random() < 0.2:
            yield from self._run(_single(Withdraw(lock)), sock)
        else:
            yield from self._commit(dict(step.versions), [page], sock, lock)
        self.client.give_back(sock)

    def _hold(self, sock: SimulatedSocket, lock: int) -> Running:
        random = self._random
        self._locks += 1
        yield random.randrange(SECOND // 2) if random.random() < 0.2 else None
        if random.random() < 0.2:
            with contextlib.suppress(LeaseExpiredError, NodeLostError):
                yield from self._run(_single(RenewLock(lock, random.choice(_DURATIONS))), sock)
        if random.random() < 0.5:
            yield from self._any_operation()
        self._locks -= 1

    def _resize(self, page: int) -> Running:
        for count in (page, self._store.pages):
            with contextlib.suppress(NodeLostError), self._recorded(None, resize=count):
                yield from self._run(_single(ResizeTable(TABLE, count)))
