"""One simulation of versioned pages: its clients, its failures, and the checks at its end."""

from __future__ import annotations

from collections import Counter

from histories.checker import NotSerializable, PageOperation, check_history
from simulator.cluster import Coverage, Parts
from simulator.pages.client import SimulatedClient
from simulator.pages.program import PageThread
from simulator.pages.store import SECOND, TABLE, SimulatedStore, check_empty
from simulator.pages.takeovers import MovingStore
from simulator.trace import What
from simulator.world import TRACE_TAIL, Violation, World


class PagesCluster:
    """A store and its clients.  Of `parts`, it uses only the style, the timing and the chance of failures."""

    def __init__(self, seed: int, *, parts: Parts, keep: int = TRACE_TAIL) -> None:
        self.world = World(seed, timing=parts.timing, keep=keep)
        self._moves = parts.style.moves or seed % 4 == 3
        self.clients: list[SimulatedClient] = []
        self.store = (MovingStore if self._moves else SimulatedStore)(
            self.world, self.world.random.choice(parts.style.pages), self._check_caches
        )
        self.history: list[PageOperation] = []
        self.coverage: Coverage = {}
        #: How often each failure and each outcome of an operation occurred.
        self.tally: Counter[str] = Counter()
        self._style = parts.style
        self._faulty = parts.faults(seed).active

    def run_random(self, min_events: int, max_events: int) -> None:
        """Run rounds until there have been `min_events` events, then check the history."""
        while self.world.events < min_events:
            self._round(max_events)
        try:
            check_history(self.history, self.store.pages)
        except NotSerializable as error:
            raise Violation(str(error)) from None

    def _round(self, max_events: int) -> None:
        world, store, random, style = self.world, self.store, self.world.random, self._style
        store.knows_threads = True
        self.clients = [SimulatedClient(store, 1 + number) for number in range(random.choice(style.clients))]
        threads = [
            PageThread(client, style, self.history, self.tally)
            for client in self.clients
            for _ in range(random.choice(style.threads))
        ]
        if self._faulty:
            world.after(10 * store.delay(), self._fail, 10)
        world.run(max_events)
        if stuck := [each.number for each in threads if each.client.alive and not each.finished]:
            raise Violation(f"threads {stuck} wait forever")
        check_empty(store.service.locks, store.service.copies)
        for client in self.clients:
            client.close()
        world.run(max_events)
        store.check_idle()
        self._record_contents()

    def _record_contents(self) -> None:
        """Add a read of the whole table, which reveals writes that no thread has seen."""
        table = self.store.service.tables[TABLE]
        step = PageOperation("final read", self.world.events, self.world.events, missing=table.count)
        for page in range(table.count):
            data, step.versions[page] = table.pages.get(page, (b"", 0))
            step.values[page] = int.from_bytes(data)
        self.history.append(step)

    def _check_caches(self) -> None:
        for client in self.clients:
            client.check_cache()

    def _fail(self, left: int) -> None:
        world, store, random = self.world, self.store, self.world.random
        client = random.choice(self.clients)
        failures = {
            "client killed": client.kill,
            "client stopped": lambda: world.stop(client, random.randrange(2 * SECOND)),
            "store stopped": lambda: world.stop(store, random.randrange(SECOND)),
            "connection broken": lambda: self._break_connection(client),
            "call interrupted": lambda: world.after(0, client.perform, client.interrupt),
            "session closed": lambda: world.after(0, client.perform, client.close),
            "node declared dead": lambda: world.after(
                0, store.perform, lambda: store.lose_node(client.number)
            ),
        }
        [name] = random.choices(list(failures), (1, 3, 1, 3, 3, 1, 8 if self._moves else 1))
        if client.sockets:
            world.note(What.STOPPED, client.number, more=name)
            self.tally[name] += 1
            failures[name]()
        if left:
            world.after(20 * store.delay(), self._fail, left - 1)

    def _break_connection(self, client: SimulatedClient) -> None:
        """Lose the messages in flight.  Each side notices the break at its own time."""
        random = self.world.random
        sock = random.choice((client.sockets[0], random.choice(client.sockets)))
        for stream in (sock.up, sock.down):
            stream.cut(random.choice((self.store.delay(), random.randrange(SECOND))))
