"""Hold times of single pages, and of pages that one instruction needs together."""

from __future__ import annotations

from dsm.base.limits import ADDRESS_LOW, HOLD_NS, HOLD_WAIT_MAX_NS, UNAPPLIED_MAX_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind, Lower, Message
from dsm.protocol.coherence.steps import elements

#: Pages as (region, page).
LOW, HIGH = (1, 5), (2, 0)
#: Enough faults for an instruction to count as cycling.
CYCLES = 10


class Node:
    """Node 0, which reads the pages of node 1."""

    def __init__(self):
        self.engine, self.now = Engine(0), 1
        self.engine.predictor.read_ahead = lambda: None
        for number in 1, 2:
            self.engine.add_region(RegionInfo(number, RegionOptions(64 * 4096, home=1), ADDRESS_LOW, (0, 1)))

    def fault(self, page, waiter=1, ip=77):
        self.engine.fault(*page, False, waiter, 0, ip, self.now)

    def receive(self, page):
        (asked,) = (it for it in self.engine.regions[page[0]].requests() if it.page == page[1])
        self.engine.message(Message(Kind.DATA, *page, 1, asked.request, 0), self.now)

    def map(self, waiter=1):
        self.engine.steps.mapped(waiter, self.now)

    def invalidate(self, page):
        self.engine.message(Message(Kind.INVALIDATE, *page, 1, 1, 1), self.now)

    def has_revoked(self):
        self.engine.tick(self.now)
        tokens = [it.token for it in self.engine.take() if isinstance(it, Lower)]
        for token in tokens:
            self.engine.lowered(token, self.now)
        return bool(tokens)

    def use(self, page, waiter=1, ip=77):
        """Let an instruction fault on a page, receive it and map it."""
        self.fault(page, waiter, ip)
        self.receive(page)
        self.map(waiter)

    def alternate(self, first, second):
        """Let an instruction lose two pages again and again, and then get the first one."""
        for page in (first, second) * CYCLES:
            self.use(page)
            self.invalidate(page)
            self.now += HOLD_NS
            assert self.has_revoked()
        self.use(first)

    def until(self, page):
        """Return for how much longer a page is held."""
        holds = elements(self.engine.steps.native.holds)
        return max([0, *(it.until - self.now for it in holds if (it.region, it.page) == page)])


def test_a_page_is_held_until_delta_after_it_was_mapped():
    node = Node()
    node.fault(LOW)
    node.receive(LOW)
    node.invalidate(LOW)
    assert node.until(LOW) == UNAPPLIED_MAX_NS
    node.now += 10 * HOLD_NS
    assert not node.has_revoked()
    node.map()
    node.now += HOLD_NS - 1
    assert not node.has_revoked()
    node.now += 1
    assert node.engine.deadline == node.now and node.has_revoked()


def test_a_second_fault_of_a_thread_starts_the_hold_time_of_its_first_page():
    node = Node()
    node.fault(LOW)
    node.receive(LOW)
    node.fault(HIGH, ip=78)
    assert node.until(LOW) == HOLD_NS
    assert not node.engine.steps.unmapped()


def test_pages_that_an_instruction_uses_in_sequence_are_not_kept():
    node = Node()
    for page in range(3 * CYCLES):
        node.use((1, page))
    node.fault(HIGH)
    assert max(node.until((1, page)) for page in range(3 * CYCLES)) == HOLD_NS


def test_an_instruction_that_alternates_between_pages_keeps_the_lower_one_while_it_waits():
    node = Node()
    node.alternate(LOW, HIGH)
    node.fault(HIGH)
    assert (node.until(LOW), node.until(HIGH)) == (HOLD_WAIT_MAX_NS, 0)
    node.now += 10 * HOLD_NS
    node.receive(HIGH)
    node.map()
    assert node.until(LOW) == HOLD_NS


def test_the_higher_page_is_not_kept_while_waiting_for_the_lower():
    node = Node()
    node.alternate(HIGH, LOW)
    node.fault(LOW)
    assert node.until(HIGH) == HOLD_NS


def test_the_kept_page_is_released_when_its_own_wait_ends():
    node = Node()
    node.alternate(LOW, HIGH)
    node.fault(HIGH, waiter=1)
    node.fault((2, 1), waiter=2, ip=78)
    node.engine.cancel(2, node.now)
    assert node.until(LOW) == HOLD_WAIT_MAX_NS
    node.engine.cancel(1, node.now)
    assert node.until(LOW) == HOLD_NS


def test_a_dead_worker_holds_nothing():
    node = Node()
    node.fault(LOW)
    node.receive(LOW)
    node.engine.worker_gone(lambda waiter: waiter == 1, 0, node.now)
    assert node.until(LOW) == 0


def test_a_page_stays_held_until_all_woken_threads_have_mapped_it():
    node = Node()
    for waiter in 1, 2:
        node.fault(LOW, waiter)
    node.receive(LOW)
    node.map(1)
    assert node.until(LOW) == UNAPPLIED_MAX_NS
    node.map(2)
    assert node.until(LOW) == HOLD_NS
