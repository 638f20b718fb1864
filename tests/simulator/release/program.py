"""Programs for release consistency, which have no data races except where they are meant to.

A `Plan` divides every page into cells, words of 1 to 8 bytes, so that threads share pages but not bytes.
Each cell has a rule:

* ``lock``: it is accessed only in sections under its lock.
* ``own``: only one thread accesses it.
* ``phase``: between two barriers, one thread may access it, or all may read it.
* ``flag``: one thread writes it and then raises a flag; others read it if they find the flag raised.
* ``racy``: any thread may access it at any time.

An `Author` writes the program of one thread, with accesses that the plan allows.  The cluster-wide object of
``node.acquire()`` and ``node.release()`` is an atomic cell here.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from dsm.errors import Status
from dsm.protocol.wire.calls import ACQUIRING, RELEASING, Op
from simulator.program import (
    MERGE,
    PIN,
    PREFETCH,
    REHOME,
    UNIQUE,
    UNPIN,
    Access,
    Operation,
    ProgramCall,
    Touch,
)
from simulator.release.truth import PAGE_BYTES
from simulator.sync import SyncCall

#: Statuses with which a call acquires.
_ACQUIRED = frozenset({int(Status.OK), int(Status.OWNER_DIED), int(Status.BROKEN)})


class TimedCall(SyncCall):
    """A call of a synchronization object that may release or acquire."""

    __slots__ = ("least", "relaxed")

    def __init__(
        self,
        op: Op,
        number: int,
        a: int = 0,
        *,
        relaxed: bool = False,
        timeout_ns: int = 0,
        skip: int = 0,
        least: int = 0,
    ) -> None:
        super().__init__(op, number, a, timeout_ns=timeout_ns, skip=skip)
        #: Whether an atomic operation neither releases nor acquires.
        self.relaxed = relaxed
        #: If the result is smaller, the thread skips the next `skip` operations.
        self.least = least


def releases(call: TimedCall) -> bool:
    """Whether earlier writes of the thread become visible to threads that acquire from the object later."""
    return call.kind in RELEASING and not call.relaxed


def acquires(call: TimedCall, status: int) -> bool:
    """Whether a reply with this status makes all writes visible that were released to the object before."""
    return call.kind in ACQUIRING and not call.relaxed and status in _ACQUIRED


class Word(Touch):
    """One instruction that reads or writes words of `width` bytes; each access names the first byte."""

    __slots__ = ("width",)

    def __init__(
        self, region: int, accesses: tuple[Access, ...], width: int = 1, ip: int = 1, think: int = 0
    ) -> None:
        super().__init__(region, accesses, ip, think)
        self.width = width


RULES = ("lock", "own", "phase", "flag", "racy")
#: Choices for `ReleaseStyle.calls`.
_CALLS = (
    (0, 0, 0, 0),
    (0, 0, 0, 0),
    (0.1, 0.1, 0, 0),
    (0, 0.4, 0, 0),
    (0, 0.2, 0, 0.3),
    (0, 0, 0, 0.2),
    (0.05, 0.3, 0.02, 0.02),
    (0.3, 0.05, 0.02, 0.1),
)


@dataclass
class Cell:
    """One word of a region."""

    region: int
    page: int
    offset: int
    width: int
    rule: str = "own"
    #: Its lock, its flag or its thread.
    owner: int = 0
    #: Phase -> the thread that may access it; -1: all may read it.
    phases: list[int] = field(default_factory=list)


@dataclass
class ReleaseStyle:
    """The character of one simulation's programs."""

    #: How often each of `RULES` is chosen.
    weights: tuple[float, ...]
    #: Whether barriers separate the phases and end each round.  Without them, all rounds have the same plan.
    barriers: bool
    #: Whether neighbouring cells of a page mostly have the same rule and owner.
    clustered: bool
    #: Whether a cell mostly keeps its owner from phase to phase, so that homes move to it.
    steady: bool
    write_chance: float
    think: int
    #: How often a step is a prefetch, a pin, a merge of maps, or a request for homes.
    calls: tuple[float, float, float, float]
    #: How often a section uses two locks.
    nested: float
    relaxed_flags: bool

    @classmethod
    def draw(cls, random: Random) -> ReleaseStyle:
        """Draw the character of a simulation."""
        weights = random.choice(
            (
                (1, 0, 0, 0, 0),
                (3, 1, 0, 0, 0),
                (0, 1, 3, 0, 0),
                (1, 1, 4, 1, 0),
                (2, 1, 2, 2, 0),
                (1, 0, 0, 4, 0),
                (0, 3, 2, 0, 0),
                (2, 1, 2, 1, 2),
                (1, 0, 1, 0, 5),
            )
        )
        barriers = random.random() < 0.75
        if not barriers:
            weights = (weights[0] + 1, weights[1], 0, 0, weights[4])
        return cls(
            weights=weights,
            barriers=barriers,
            clustered=random.random() < 0.5,
            steady=random.random() < 0.5,
            write_chance=random.choice((0.1, 0.4, 0.7, 0.95)),
            think=random.choice((0, 0, 500, 10_000, 150_000)),
            calls=random.choice(_CALLS),
            nested=random.choice((0, 0.2)),
            relaxed_flags=random.random() < 0.5,
        )

    def plan(self, random: Random, *arguments) -> Plan:
        """Draw the plan of a round."""
        return Plan(random, self, *arguments)


class Plan:
    """The cells of one round, and their rules."""

    def __init__(
        self,
        random: Random,
        style: ReleaseStyle,
        regions: dict[int, int],
        threads: list[int],
        locks: list[int],
        flags: list[int],
        phases: int,
    ) -> None:
        self.random = random
        self.style = style
        self.threads = threads
        self.locks = locks
        self.flags = flags
        self.phases = phases
        #: Flag -> the thread that raises it.
        self.raisers = {flag: random.choice(threads) for flag in flags}
        self.cells: list[Cell] = []
        self._of: dict[tuple[str, int], list[Cell]] = {}
        for region, pages in regions.items():
            for page in range(pages):
                self._divide(region, page)

    def of(self, rule: str, owner: int) -> list[Cell]:
        """Return the cells with a given rule and owner."""
        known = self._of.get((rule, owner))
        if known is None:
            known = [cell for cell in self.cells if cell.rule == rule and cell.owner == owner]
            self._of[rule, owner] = known
        return known

    def racy(self, region: int) -> set[tuple[int, int]]:
        """Return the bytes of a region that threads access with data races."""
        return {
            (cell.page, offset)
            for cell in self.cells
            if cell.rule == "racy" and cell.region == region
            for offset in range(cell.offset, cell.offset + cell.width)
        }

    def _divide(self, region: int, page: int) -> None:
        random = self.random
        widths = random.choice(((1,), (2,), (4,), (8,), (1, 2, 4, 8), (8, 8, 8, 1)))
        offset = 0
        before: Cell | None = None
        while offset < PAGE_BYTES:
            width = min(random.choice(widths), PAGE_BYTES - offset)
            cell = Cell(region, page, offset, width)
            if before is not None and self.style.clustered and random.random() < 0.8:
                cell.rule, cell.owner, cell.phases = before.rule, before.owner, before.phases
            else:
                self._assign(cell)
            self.cells.append(cell)
            before = cell
            offset += width

    def _assign(self, cell: Cell) -> None:
        random = self.random
        cell.rule = random.choices(RULES, self.style.weights)[0]
        match cell.rule:
            case "lock":
                cell.owner = random.choice(self.locks)
            case "flag":
                cell.owner = random.choice(self.flags)
            case "own":
                cell.owner = random.choice(self.threads)
            case "phase":
                for _ in range(self.phases):
                    if cell.phases and self.style.steady and random.random() < 0.8:
                        cell.phases.append(cell.phases[-1])
                    else:
                        cell.phases.append(random.choice((-1, random.choice(self.threads))))


#: The cluster-wide object of ``node.acquire()`` and ``node.release()``.
FENCE = 1


class Author:
    """Writes the program of one thread for one round."""

    def __init__(self, plan: Plan, thread: int, raised: dict[int, int], barrier: int) -> None:
        self.plan = plan
        self.thread = thread
        #: Flag -> how often it was raised in earlier rounds.
        self.raised = raised
        self.barrier = barrier
        self.random: Random = plan.random
        self.program: list[Operation] = []
        #: Phase -> cells that this thread may access without a lock or flag, and whether it may write them.
        self._usable: dict[int, list[tuple[Cell, bool]]] = {}

    def write(self, steps: int) -> list[Operation]:
        """Return a program of about `steps` operations."""
        plan = self.plan
        for phase in range(plan.phases):
            mine = [flag for flag in plan.flags if plan.raisers[flag] == self.thread]
            for _ in range(max(1, steps // plan.phases)):
                self._step(phase)
                if mine and phase == plan.phases // 2 and self.random.random() < 0.3:
                    self._raise(mine.pop())
            if phase == plan.phases // 2:
                for flag in mine:
                    self._raise(flag)
            if plan.style.barriers:
                self.program.append(TimedCall(Op.BARRIER_WAIT, self.barrier, self.thread))
        return self.program

    def _step(self, phase: int) -> None:
        random, style = self.random, self.plan.style
        dice = random.random()
        prefetch, pin, merge, rehome = style.calls
        if dice < prefetch:
            self._prefetch()
        elif dice < prefetch + pin:
            self._pin(phase)
        elif dice < prefetch + pin + merge:
            region, page, count = self._range(8)
            self.program.append(ProgramCall(MERGE, region, page, count))
        elif dice < prefetch + pin + merge + rehome:
            region, page, count = self._range(5)
            self.program.append(
                ProgramCall(REHOME, region, page, count, timeout_ns=random.choice((0, 0, 2_000, 400_000)))
            )
        else:
            rule = random.choices(("lock", "free", "flag"), self._weights())[0]
            if rule == "lock":
                self._section()
            elif rule == "flag":
                self._look()
            else:
                self._access(self._free(phase))

    def _weights(self) -> tuple[float, float, float]:
        lock, own, phase, flag, racy = self.plan.style.weights
        return lock, own + phase + racy or 0.001, flag

    # -- accesses ---------------------------------------------------------------------------------

    def _free(self, phase: int) -> list[tuple[Cell, bool]]:
        """Return the cells this thread may access without a lock or flag, and whether it may write them."""
        known = self._usable.get(phase)
        if known is not None:
            return known
        found = self._usable[phase] = []
        for cell in self.plan.cells:
            if cell.rule == "racy" or (cell.rule == "own" and cell.owner == self.thread):
                found.append((cell, True))
            elif cell.rule == "phase" and cell.phases[phase] in (self.thread, -1):
                found.append((cell, cell.phases[phase] == self.thread))
        return found

    def _access(self, cells: list[tuple[Cell, bool]]) -> None:
        """Add an instruction with one access, or sometimes with two."""
        if not cells:
            return
        cell, may_write = self.random.choice(cells)
        chosen = [(cell, may_write)]
        if self.random.random() < 0.15:
            others = [
                each
                for each in cells
                if each[0].width == cell.width and each[0].region == cell.region and each[0] is not cell
            ]
            if others:
                chosen.append(self.random.choice(others))
        self.program.append(self._word(chosen))

    def _word(self, chosen: list[tuple[Cell, bool]]) -> Word:
        random, style = self.random, self.plan.style
        accesses = tuple(
            (
                cell.page,
                cell.offset,
                UNIQUE if may_write and random.random() < style.write_chance else None,
            )
            for cell, may_write in chosen
        )
        cell = chosen[0][0]
        think = random.randrange(style.think) if style.think else 0
        return Word(cell.region, accesses, cell.width, 16 * random.randrange(1, 30) + cell.region, think)

    # -- synchronization --------------------------------------------------------------------------

    def _section(self) -> None:
        """Add a section that accesses the cells of a lock, and sometimes those of a second lock."""
        random = self.random
        plan = self.plan
        if not plan.locks:
            return
        first = random.choice(plan.locks)
        body = self._body(first)
        later = [lock for lock in plan.locks if lock > first]
        if later and random.random() < plan.style.nested:
            second = random.choice(later)
            body += self._locked(second, self._body(second))
        self.program += self._locked(first, body)

    def _locked(self, lock: int, body: list[Operation]) -> list[Operation]:
        timeout_ns = self.random.choice((0, 0, 0, 0, 20_000, 500_000))
        acquire = TimedCall(Op.LOCK_ACQUIRE, lock, self.thread, timeout_ns=timeout_ns, skip=len(body) + 1)
        return [acquire, *body, TimedCall(Op.LOCK_RELEASE, lock, self.thread)]

    def _body(self, lock: int) -> list[Operation]:
        cells = self.plan.of("lock", lock)
        if not cells:
            return []
        return [
            self._word([(self.random.choice(cells), True)]) for _ in range(self.random.choice((1, 2, 2, 4)))
        ]

    def _raise(self, flag: int) -> None:
        """Write the cells of a flag, and raise it."""
        cells = self.plan.of("flag", flag)
        relaxed = self.plan.style.relaxed_flags
        for cell in self.random.sample(cells, min(len(cells), 6)):
            self.program.append(Word(cell.region, ((cell.page, cell.offset, UNIQUE),), cell.width, 5))
        if relaxed:
            self.program.append(TimedCall(Op.ATOMIC_STORE, FENCE, 1))
        self.program.append(TimedCall(Op.ATOMIC_ADD, flag, 1, relaxed=relaxed))

    def _look(self) -> None:
        """Read a flag, and if it is raised, its cells."""
        random, plan = self.random, self.plan
        if not plan.flags:
            return
        flag = random.choice(plan.flags)
        cells = plan.of("flag", flag)
        if not cells:
            return
        relaxed = plan.style.relaxed_flags
        body: list[Operation] = [TimedCall(Op.ATOMIC_LOAD, FENCE)] if relaxed else []
        for cell in random.choices(cells, k=random.choice((1, 2, 3))):
            body.append(Word(cell.region, ((cell.page, cell.offset, None),), cell.width, 6))
        least = self.raised.get(flag, 0) + 1
        load = TimedCall(Op.ATOMIC_LOAD, flag, relaxed=relaxed, least=least, skip=len(body))
        self.program += [load, *body]

    # -- calls ------------------------------------------------------------------------------------

    def _range(self, most: int) -> tuple[int, int, int]:
        cell = self.random.choice(self.plan.cells)
        last = max(each.page for each in self.plan.cells if each.region == cell.region)
        return cell.region, cell.page, self.random.randint(1, min(most, last - cell.page + 1))

    def _prefetch(self) -> None:
        region, page, count = self._range(12)
        write = self.random.random() < 0.4
        timeout_ns = self.random.choice((0, 0, 2_000, 400_000))
        self.program.append(ProgramCall(PREFETCH, region, page, count, write, timeout_ns))

    def _pin(self, phase: int) -> None:
        """Pin pages, access only these, and unpin them.  Other accesses could lead to a deadlock."""
        random = self.random
        region, page, count = self._range(4)
        free = [
            each
            for each in self._free(phase)
            if each[0].region == region and page <= each[0].page < page + count
        ]
        if not free:
            return
        write = any(may_write for _, may_write in free) and random.random() < 0.7
        body: list[Operation] = []
        for _ in range(random.randint(1, 4)):
            cell, may_write = random.choice(free)
            word = self._word([(cell, may_write and write)])
            word.think = random.choice((0, 2_000, 50_000))
            body.append(word)
        timeout_ns = random.choice((0, 0, 0, 2_000, 400_000))
        pin = ProgramCall(PIN, region, page, count, write, timeout_ns, len(body) + 1)
        self.program += [pin, *body, ProgramCall(UNPIN, region, page, count, write)]


def read_everything(random: Random, regions: dict[int, int]) -> list[Operation]:
    """Return a program that reads every page."""
    pages = [(region, page) for region, count in regions.items() for page in range(count)]
    random.shuffle(pages)
    return [Word(region, ((page, 0, None),), PAGE_BYTES, 7) for region, page in pages]
