"""Programs for the update protocol, and a generator of random ones."""

from __future__ import annotations

from collections import deque
from random import Random
from typing import ClassVar, NamedTuple

#: The byte that untouched pages have if the regions are filled.
FILL = 7


class Step(NamedTuple):
    """One operation of a thread.

    ==========  ======================================================================================
    load        byte `offset` of `region` must be `value`; None: any value
    store       `count` bytes from `offset` become `value`
    release     wait until all subscribers have this node's stores
    signal      release, and send signal number `value` to node `count`
    wait        for signal number `value`
    barrier     of the first threads of all `Program.parties`
    evict, pin, unpin, prefetch, read_ahead, rehome
                `count` pages from page `offset`; for writing if `value`.  `read_ahead` does not wait.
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
    chunk_pages: int = 1
    members: tuple[int, ...] = ()
    home: str = "first-touch"
    is_filled: bool = False
    #: True if the barrier counts its rounds from the start, as if all nodes had exchanged updates before.
    is_warm: bool = False
    #: True if stores may be concurrent.  Otherwise, nodes must be right without their logs of timestamps.
    has_races: bool = False
    #: True if the race check is on, so that the nodes must find all their changes.
    is_checked: bool = False


class UpdateStyle:
    """The values from which a seed chooses.  This base class has a little of everything."""

    nodes: tuple[int, ...] = (2, 3, 4, 5)
    threads: tuple[int, ...] = (1, 1, 2)
    regions: tuple[int, ...] = (1, 1, 2)
    pages: tuple[int, ...] = (1, 2, 4, 12, 24)
    page_sizes: tuple[int, ...] = (4096, 4096, 4096, 8192, 131072)
    #: The bytes of a page that several threads use.
    spots: tuple[int, ...] = (2, 3, 4, 5)
    #: The chance that a thread loads a recently stored byte after a wait.
    loads = 0.5
    #: The chance that a thread releases a burst of stores together.
    releases = 0.7
    #: Operation of `_Generator.add` -> its possible weights.
    weights: ClassVar[dict[str, tuple[int, ...]]] = {
        "access": (30,), "signal": (0, 3, 15), "barrier": (0, 3, 10, 10), "scan": (0, 3), "undo": (0, 3),
        "race": (0, 0, 4), "long race": (0, 0, 4), "evict": (0, 6), "pin": (0, 1), "prefetch": (0, 1),
        "rehome": (0, 1), "burst": (0, 3), "read_ahead": (0, 2),
    }  # fmt: skip
    #: The chance that an event is followed by congestion.
    congestions: tuple[float, ...] = (0, 0.001, 0.01)
    #: The chance that a node closes the barrier just before a round ends.  It is far less for other events.
    closings: tuple[float, ...] = (0, 0.02, 0.2)
    #: The share of the links, workers and managers that are slow.
    slow_shares: tuple[float, ...] = (0, 0.1, 0.3)
    is_checked = False


class Churn(UpdateStyle):
    """Nodes keep leaving and joining a page while others write to it."""

    nodes, regions, pages, page_sizes = (4, 5), (1,), (1,), (4096,)
    weights: ClassVar = {
        "access": (5,),
        "signal": (0, 5),
        "undo": (0, 5),
        "burst": (5,),
        "visit": (10,),
        "evict": (3,),
    }
    closings, slow_shares = (0,), (0.1, 0.3)


class RacingChurn(Churn):
    """The writers also race."""

    weights: ClassVar = Churn.weights | {"undo": (0,), "burst": (0,), "race": (10,)}


class Relay(Churn):
    """Nodes join while others pass a byte around."""

    threads = (1,)
    weights: ClassVar = {"relay": (10,), "rejoin": (5, 10)}


class PrivatePages(Churn):
    """A page often has only one subscriber, which keeps writing to it.  A large one then gets no twin."""

    nodes, page_sizes = (2, 3), (4096, 32768)
    weights: ClassVar = {"burst": (10,), "undo": (0, 5), "visit": (5,), "evict": (5,)}


class Rounds(UpdateStyle):
    """Steps end with the barrier, which nodes often close."""

    nodes, regions, pages, page_sizes = (3, 4), (1,), (1, 2), (4096,)
    weights: ClassVar = {
        "access": (20,),
        "barrier": (10,),
        "burst": (0, 5),
        "signal": (0, 5),
        "evict": (0, 0, 4),
    }
    closings, slow_shares = (0.03, 0.1), (0.1, 0.3)


class ChurningRounds(Rounds):
    """Nodes join while others pass the barrier."""

    nodes, threads, pages, spots, closings = (3, 4), (1,), (1,), (1,), (0,)
    weights: ClassVar = {"store": (15,), "burst": (0, 10), "barrier": (10,), "rejoin": (5, 10)}
    loads, releases, congestions, slow_shares = 0, 0, (0, 0.02, 0.1), (0.3, 0.5)


class Migrating(UpdateStyle):
    """Nodes rewrite a long page in turn, and so ask its other subscribers to leave."""

    nodes, regions, pages, page_sizes = (3, 4), (1,), (1, 2), (32768,)
    weights: ClassVar = {
        "rewrite": (4,), "access": (10,), "burst": (0, 5), "barrier": (0, 3), "evict": (2, 6), "pin": (0, 1),
    }  # fmt: skip


class Checked(UpdateStyle):
    """The race check is on."""

    is_checked = True


class CheckedChurn(PrivatePages):
    """It is on while racing writers leave a page to one of them."""

    is_checked = True
    weights: ClassVar = PrivatePages.weights | {"race": (0, 10)}


#: A seed takes one of these, unless a mutant's conditions name one.
STYLES = (
    UpdateStyle,
    UpdateStyle,
    UpdateStyle,
    Churn,
    RacingChurn,
    Relay,
    PrivatePages,
    Rounds,
    ChurningRounds,
    Migrating,
    Checked,
    CheckedChurn,
)


class _Generator:
    """Runs a program in one global order, and lets a thread use only the bytes that it is ordered after."""

    def __init__(self, random: Random, shape: Program, style: type[UpdateStyle]) -> None:
        self._random, self._shape, self._style = random, shape, style
        self._threads = [(node, steps) for node, threads in shape.threads.items() for steps in threads]
        self._clocks = [[int(i == j) for i in range(len(self._threads))] for j in range(len(self._threads))]
        #: (region, offset) -> its value, and the time of the latest access by (thread, is a store).
        self._bytes: dict[tuple[int, int], tuple[int | None, dict[tuple[int, bool], int]]] = {}
        self._signals = self._runner = 0
        #: The latest stores to the bytes that several threads use, as (region, offset).
        self._recent: deque[tuple[int, int]] = deque(maxlen=3)
        self._spots = [0, 1, 9, shape.page_size - 1, shape.page_size // 2][: random.choice(style.spots)]
        self._hot = random.sample(range(shape.pages), min(shape.pages, random.choice((1, 2, 4))))

    def _access(self, thread: int, region: int, offset: int, is_store: bool, may_race: bool = False) -> None:
        clock = self._clocks[thread]
        value, earlier = self._bytes.get((region, offset), (FILL * self._shape.is_filled, {}))
        concurrent = [stored for (other, stored), time in earlier.items() if time > clock[other]]
        is_race = bool(concurrent) if is_store else any(concurrent)
        if is_race and not (may_race and all(concurrent)):
            return
        if is_store:  # few values, so that stores often restore an earlier one
            value = self._random.choice((0, 1, 2, self._random.randrange(200)))
            if offset % self._shape.page_size in self._spots:
                self._recent.append((region, offset))
        self._threads[thread][1].append(Step("store" if is_store else "load", region, offset, 1, value))
        value = None if is_race else value
        self._bytes[region, offset] = value, earlier | {(thread, is_store): clock[thread]}

    def _join(self, senders: list[int], receivers: list[int]) -> None:
        known = [max(times) for times in zip(*(self._clocks[it] for it in senders), strict=True)]
        for receiver in receivers:
            self._clocks[receiver] = list(map(max, self._clocks[receiver], known))
        for sender in senders:
            self._clocks[sender][sender] += 1
        for receiver in receivers:  # a missing update shows only until it arrives
            if self._recent and self._random.random() < self._style.loads:
                self._access(receiver, *self._random.choice(self._recent), False)

    def _signal(self, sender: int, receiver: int) -> None:
        self._signals += 1
        self._threads[sender][1].append(Step("signal", count=self._threads[receiver][0], value=self._signals))
        self._threads[receiver][1].append(Step("wait", value=self._signals))
        self._join([sender], [receiver])

    def _range(self) -> tuple[int, int]:
        page = self._random.randrange(self._shape.pages)
        return page, self._random.randint(1, self._shape.pages - page)

    def add(self, kind: str) -> None:
        random, shape = self._random, self._shape
        thread, region = random.randrange(len(self._threads)), random.randint(1, shape.regions)
        steps, is_store = self._threads[thread][1], random.random() < 0.5
        offset = random.choice(self._hot) * shape.page_size + random.choice(self._spots)
        own = offset - offset % shape.page_size + 10 + 4 * thread  # four bytes that no other thread uses
        if kind == "access":
            for store in (False, True) if is_store and random.random() < 0.5 else (is_store,):
                self._access(thread, region, offset, store)
        elif kind == "store":
            self._access(thread, region, offset, True)
        elif kind == "undo":
            value = self._bytes.get((region, own), (FILL * shape.is_filled,))[0]
            steps += [Step("store", region, own, 1, it) for it in (201, 202, 203, value)] + [Step("release")]
        elif kind == "visit":
            self._access(thread, region, offset, is_store)
            steps.append(Step("evict", region, offset // shape.page_size))
        elif kind == "rejoin":
            steps += [Step(it, region, offset // shape.page_size) for it in ("evict", "read_ahead")]
        elif kind == "race":
            for racer in random.sample(range(len(self._threads)), 2):
                self._access(racer, region, offset, True, may_race=True)
                self._threads[racer][1].append(Step("release"))
        elif kind == "burst":
            for each in range(own, own + random.randint(1, 4)):
                self._access(thread, region, each, True)
            steps += [Step("release")] * (random.random() < self._style.releases)
        elif kind == "scan":
            page, count = self._range()
            pages, spot = range(page, page + count, random.choice((1, 1, 3))), random.choice(self._spots)
            for each in pages if random.random() < 0.8 else reversed(pages):
                self._access(thread, region, each * shape.page_size + spot, is_store)
        elif kind == "long race":  # no load checks these bytes, but all copies must agree in the end
            offset = random.choice(self._hot) * shape.page_size + 100
            size = random.choice((2, 3, shape.page_size // 2 - 200))
            steps.append(Step("store", region, offset, size, random.randrange(200)))
        elif kind == "signal":
            self._signal(thread, random.randrange(len(self._threads)))
        elif kind == "relay":  # three threads take turns on one byte
            thread = random.choice([it for it in range(3) if it != self._runner])
            self._signal(self._runner, thread)
            self._access(thread, 1, 5, True)
            self._runner = thread
        elif kind == "rewrite":  # in all the places that unused.c looks at
            self._signal(self._runner, thread)
            for eighth in range(8):
                self._access(
                    thread,
                    region,
                    offset - offset % shape.page_size + eighth * shape.page_size // 8 + 60,
                    True,
                )
            self._runner = thread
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


def random_program(random: Random, length: int, style: type[UpdateStyle]) -> Program:
    """Return a program with about `length` operations."""
    numbers = [
        0,
        *sorted(random.sample(range(1, random.choice((5, 5, 200))), random.choice(style.nodes) - 1)),
    ]
    parties = tuple(node for node in numbers if random.random() < 0.85)
    weights = {kind: random.choice(choices) for kind, choices in style.weights.items()}
    shape = Program(
        {node: [[] for _ in range(random.choice(style.threads))] for node in numbers},
        parties if len(parties) > 1 else tuple(numbers),
        regions=random.choice(style.regions),
        pages=random.choice(style.pages),
        page_size=random.choice(style.page_sizes),
        chunk_pages=random.choice((1, 2, 16)),
        members=tuple(sorted(random.sample(numbers, random.choice((1, 2, len(numbers)))))),
        is_filled=random.random() < 0.2,
        is_warm=random.random() < 0.3,
        home="cyclic" if random.random() < 0.2 else "first-touch",
        has_races=bool(weights.get("race") or weights.get("long race")),
        is_checked=style.is_checked,
    )
    generator = _Generator(random, shape, style)
    for kind in random.choices(list(weights), list(weights.values()), k=length):
        generator.add(kind)
    return shape
