"""Programs for the update protocol, and a generator of random ones."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

#: The byte that untouched pages have if the regions are filled.
FILL = 7


class Step(NamedTuple):
    """One operation of a thread.

    ==========  ======================================================================================
    load        byte `offset` of `region` must be `value`; None: any value
    store       `count` bytes from `offset` become `value`
    signal      release, and send signal number `value` to node `count`
    wait        for signal number `value`
    barrier     of the first threads of all `Program.parties`
    evict, pin, unpin, prefetch, rehome
                `count` pages from page `offset`; for writing if `value`
    ==========  ======================================================================================
    """

    kind: str
    region: int = 1
    offset: int = 0
    count: int = 1
    value: int | None = 0


class Program(NamedTuple):
    """A cluster, its regions and its threads."""

    #: Node -> the steps of each thread.  The first node is 0.
    threads: dict[int, list[list[Step]]]
    parties: tuple[int, ...] = ()
    regions: int = 1
    pages: int = 1
    page_size: int = 4096
    #: The pages that have one directory node, and the nodes that can be one; by default, all.
    block_pages: int = 1
    members: tuple[int, ...] = ()
    is_filled: bool = False
    #: True if the barrier counts its rounds from the start, as if all nodes had exchanged updates before.
    is_warm: bool = False


class _Generator:
    """Runs a program in one global order, and lets a thread use only the bytes that it is ordered after."""

    def __init__(self, random: Random, shape: Program) -> None:
        self._random, self._shape = random, shape
        self._threads = [(node, steps) for node, threads in shape.threads.items() for steps in threads]
        self._clocks = [[int(i == j) for i in range(len(self._threads))] for j in range(len(self._threads))]
        #: (region, offset) -> its value, and the accesses since the last store, as (thread, time, is a store).
        self._bytes: dict[tuple[int, int], tuple[int, list[tuple[int, int, bool]]]] = {}
        self._signals = 0
        self._spots = [0, 1, 9, shape.page_size - 1, shape.page_size // 2][: random.randint(2, 5)]
        self._hot = random.sample(range(shape.pages), min(shape.pages, random.choice((1, 2, 4))))

    def _access(self, thread: int, region: int, offset: int, is_store: bool) -> None:
        clock = self._clocks[thread]
        value, earlier = self._bytes.get((region, offset), (FILL * self._shape.is_filled, []))
        if any(time > clock[other] and (is_store or stored) for other, time, stored in earlier):
            return
        if is_store:  # few values, so that stores often restore an earlier one
            value, earlier = self._random.choice((0, 1, 2, self._random.randrange(200))), []
        self._bytes[region, offset] = value, [*earlier, (thread, clock[thread], is_store)]
        self._threads[thread][1].append(Step("store" if is_store else "load", region, offset, 1, value))

    def _join(self, senders: list[int], receivers: list[int]) -> None:
        known = [max(times) for times in zip(*(self._clocks[it] for it in senders), strict=True)]
        for receiver in receivers:
            self._clocks[receiver] = list(map(max, self._clocks[receiver], known))
        for sender in senders:
            self._clocks[sender][sender] += 1

    def _range(self) -> tuple[int, int]:
        page = self._random.randrange(self._shape.pages)
        return page, self._random.randint(1, self._shape.pages - page)

    def add(self, kind: str) -> None:
        random, shape = self._random, self._shape
        thread, region = random.randrange(len(self._threads)), random.randint(1, shape.regions)
        steps, is_store = self._threads[thread][1], random.random() < 0.5
        if kind == "access":
            offset = random.choice(self._hot) * shape.page_size + random.choice(self._spots)
            for store in (False, True) if is_store and random.random() < 0.5 else (is_store,):
                self._access(thread, region, offset, store)
        elif kind == "scan":
            page, count = self._range()
            pages, spot = range(page, page + count, random.choice((1, 1, 3))), random.choice(self._spots)
            for each in pages if random.random() < 0.8 else reversed(pages):
                self._access(thread, region, each * shape.page_size + spot, is_store)
        elif kind == "race":  # no load checks these bytes, but all copies must agree in the end
            offset = random.choice(self._hot) * shape.page_size + 100
            size = random.choice((1, 3, shape.page_size // 2 - 200))
            steps.append(Step("store", region, offset, size, random.randrange(200)))
        elif kind == "signal":
            other, self._signals = random.randrange(len(self._threads)), self._signals + 1
            steps.append(Step("signal", count=self._threads[other][0], value=self._signals))
            self._threads[other][1].append(Step("wait", value=self._signals))
            self._join([thread], [other])
        elif kind == "barrier":
            firsts = [shape.threads[node][0] for node in shape.parties]
            parties = [i for i, (_, it) in enumerate(self._threads) if any(it is first for first in firsts)]
            for first in firsts:
                first.append(Step("barrier"))
            self._join(parties, parties)
        elif kind == "pin":
            pin = Step("pin", region, *self._range(), is_store)
            steps.append(pin)
            self.add("signal")
            steps.append(pin._replace(kind="unpin"))
        else:
            steps.append(Step(kind, region, *self._range(), is_store))


def random_program(random: Random, length: int) -> Program:
    """Return a program with about `length` operations."""
    numbers = [0, *sorted(random.sample(range(1, random.choice((5, 5, 200))), random.randint(1, 4)))]
    parties = tuple(node for node in numbers if random.random() < 0.85)
    shape = Program(
        {node: [[] for _ in range(random.choice((1, 1, 2)))] for node in numbers},
        parties if len(parties) > 1 else tuple(numbers),
        regions=random.choice((1, 1, 2)),
        pages=random.choice((1, 2, 4, 12, 24)),
        page_size=random.choice((4096, 4096, 4096, 8192, 131072)),
        block_pages=random.choice((1, 2, 16)),
        members=tuple(numbers[: random.randint(1, len(numbers))]) if random.random() < 0.3 else (),
        is_filled=random.random() < 0.2,
    )
    weights = {"access": 30, "signal": random.choice((0, 3, 15)), "barrier": random.choice((0, 3, 10, 10))}
    for kind, weight in {"scan": 3, "race": 4, "evict": 6, "pin": 1, "prefetch": 1, "rehome": 1}.items():
        weights[kind] = random.choice((0, weight))
    generator = _Generator(random, shape)
    for kind in random.choices(list(weights), list(weights.values()), k=length):
        generator.add(kind)
    return shape
