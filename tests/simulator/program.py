"""Programs of simulated threads: instructions, calls of the manager, and random sequences of them.

An instruction (`Touch`) makes all its accesses together when all its pages are mapped, like a real one.
Until then, it faults at the first page that is missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from simulator.truth import READ, WORDS, WRITE

#: In place of a value to write: a value that was never written before; the present value plus one; the value
#: that this thread read last, plus one (which loses updates by other threads in between).
UNIQUE, INCREMENT, SUCCESSOR = -1, -2, -3

#: page, word, and None (read) or the value to write.
Access = tuple[int, int, int | None]

PREFETCH, PIN, UNPIN, MERGE, REHOME = 1, 2, 3, 4, 5
CALL_NAMES = {PREFETCH: "prefetch", PIN: "pin", UNPIN: "unpin", MERGE: "merge maps", REHOME: "rehome"}


class Touch:
    """One instruction."""

    __slots__ = ("accesses", "ip", "needs", "region", "think")

    def __init__(self, region: int, accesses: tuple[Access, ...], ip: int, think: int = 0) -> None:
        self.region = region
        self.accesses = accesses
        #: Address of the instruction.
        self.ip = ip
        #: Nanoseconds of computation afterwards.
        self.think = think
        needs: dict[int, int] = {}
        for page, _, value in accesses:
            needs[page] = max(needs.get(page, READ), READ if value is None else WRITE)
        self.needs = tuple(needs.items())


class ProgramCall:
    """One call of the manager.  `MERGE` is done by the worker alone."""

    __slots__ = ("count", "kind", "page", "region", "skip", "timeout_ns", "write")

    def __init__(
        self,
        kind: int,
        region: int,
        page: int,
        count: int,
        write: bool = False,
        timeout_ns: int = 0,
        skip: int = 0,
    ) -> None:
        self.kind = kind
        self.region = region
        self.page = page
        self.count = count
        self.write = write
        #: Nanoseconds after which the thread cancels the call; 0 for never.
        self.timeout_ns = timeout_ns
        #: How many of the next operations to skip if the call fails.
        self.skip = skip


Operation = Touch | ProgramCall


class Style:
    """The character of a seed's programs: which operations they use how often, and on which pages."""

    __slots__ = ("hot", "hot_chance", "scan_pages", "think", "weights", "write_chance")

    #: Kinds of steps, in the order of `weights`.
    KINDS = ("access", "pair", "scan", "prefetch", "pin", "merge")

    def __init__(self, random: Random, pages: int) -> None:
        choices = (
            (10, 0, 0, 0, 0, 0),
            (6, 2, 1, 0, 0, 0),
            (4, 1, 2, 1, 1, 0.3),
            (2, 6, 0, 0, 0, 0),
            (2, 0, 6, 2, 0, 0.3),
            (3, 1, 0.5, 1, 3, 0),
            # Threads write ranges while others read ahead in them.
            (0.3, 0, 3, 6, 0, 0),
        )
        self.weights = random.choice(choices)
        self.write_chance = random.choice((0.05, 0.3, 0.5, 0.9))
        #: Pages that most accesses go to.
        self.hot = random.randint(1, min(pages, 6))
        self.hot_chance = random.choice((0.0, 0.5, 0.9))
        self.scan_pages = random.choice((4, 12, 40, 100))
        self.think = random.choice((0, 500, 10_000, 150_000))

    def scan(self, random: Random, first: int, pages: int) -> Sequence[int]:
        """Return the pages that a scan from page `first` touches, in a region of `pages` pages."""
        return range(first, min(first + self.scan_pages, pages))


class ProgramWriter:
    """Draws random programs for the regions of one simulation."""

    def __init__(self, random: Random, styles: dict[int, Style], pages: dict[int, int]) -> None:
        self.random = random
        self.styles = styles
        self.pages = pages

    def program(self, steps: int) -> list[Operation]:
        """Return a program of about `steps` operations."""
        random = self.random
        regions = list(self.styles)
        program: list[Operation] = []
        while len(program) < steps:
            region = random.choice(regions)
            style = self.styles[region]
            kind = random.choices(Style.KINDS, style.weights)[0]
            ip = 16 * random.randrange(1, 30) + region
            match kind:
                case "access":
                    program.append(self._touch(region, ip, 1))
                case "pair":
                    program.append(self._touch(region, ip, random.choice((2, 2, 3))))
                case "scan":
                    program += self._scan(region, ip)
                case "pin":
                    program += self._pin(region, ip)
                case "prefetch":
                    page, count = self._range(region, 24)
                    write = random.random() < style.write_chance
                    program.append(ProgramCall(PREFETCH, region, page, count, write, self._timeout_ns()))
                case _:
                    page, count = self._range(region, 8)
                    program.append(ProgramCall(MERGE, region, page, count))
        return program

    def _page(self, region: int) -> int:
        style = self.styles[region]
        if self.random.random() < style.hot_chance:
            return self.random.randrange(style.hot)
        return self.random.randrange(self.pages[region])

    def _range(self, region: int, most: int) -> tuple[int, int]:
        page = self._page(region)
        return page, self.random.randint(1, min(most, self.pages[region] - page))

    def _timeout_ns(self) -> int:
        return self.random.choice((0, 0, 0, 2_000, 40_000, 400_000))

    def _value(self, region: int) -> int | None:
        return UNIQUE if self.random.random() < self.styles[region].write_chance else None

    def _touch(self, region: int, ip: int, width: int) -> Touch:
        random = self.random
        accesses: tuple[Access, ...] = tuple(
            (self._page(region), random.randrange(WORDS), self._value(region)) for _ in range(width)
        )
        think = self.styles[region].think
        return Touch(region, accesses, ip, random.randrange(think) if think else 0)

    def _scan(self, region: int, ip: int) -> list[Operation]:
        random = self.random
        first = random.choice((0, self._page(region)))
        pages = self.styles[region].scan(random, first, self.pages[region])
        value = UNIQUE if random.random() < self.styles[region].write_chance / 2 else None
        return [Touch(region, ((page, 0, value),), ip) for page in pages]

    def _pin(self, region: int, ip: int) -> list[Operation]:
        """Pin pages, access only these, and unpin them.  Other accesses could lead to a deadlock."""
        random = self.random
        page, count = self._range(region, 5)
        write = random.random() < self.styles[region].write_chance
        body: list[Operation] = [
            Touch(
                region,
                ((random.randrange(page, page + count), random.randrange(WORDS), UNIQUE if write else None),),
                ip,
                random.randrange(2_000),
            )
            for _ in range(random.randint(1, 4))
        ]
        pin = ProgramCall(PIN, region, page, count, write, self._timeout_ns(), len(body) + 1)
        return [pin, *body, ProgramCall(UNPIN, region, page, count, write)]
