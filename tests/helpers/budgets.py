"""A model of a node's memory that checks a `Budget`, and deliberate bugs that it must find."""

from __future__ import annotations

import random
from collections import defaultdict
from typing import NamedTuple

from dsm.protocol.memory.eviction_policy import Budget, Demand, EvictionCost

MIB = 1 << 20


class ModelStore:
    """Sections of 1 MiB.  Workers fill them while they are mapped, and a batch lasts until `complete`."""

    def __init__(self, kind=Budget, sections=16, timeout_ticks=None):
        self.budget = kind(self, sections * MIB, timeout_ticks)
        self.held = defaultdict(int)
        self.costs = defaultdict(lambda: EvictionCost.CLEAN)
        self.gate, self.mapped, self.pins = set(), set(), set()
        self.has_peer = True
        #: True if the other node takes only urgent offers.
        self.is_peer_full = False
        self.evicted, self.refused = [], []

    def size(self, key):
        return MIB

    def measure(self, key, was_evicted):
        return self.held[key], self.costs[key]

    def pinned(self):
        return self.pins

    def can_move(self, is_urgent):
        return self.has_peer and (is_urgent or not self.is_peer_full)

    def open(self, key):
        self.gate.add(key)
        self.mapped.add(key)
        return True

    def close(self, batch):
        assert not batch.keys & self.pins, "closed a pinned section"
        self.gate -= batch.keys

    def evict(self, batch, is_urgent):
        assert not batch.keys & self.mapped, "evicted a mapped section"

    def complete(self, batch):
        for key in sorted(batch.keys):
            assert key not in self.gate, "a reopened section stayed in its batch"
            self.mapped.discard(key)
            if batch.cost is not None and batch.cost >= self.costs[key]:
                self.held[key] = 0
                self.evicted.append(key[1])
        self.budget.finished(batch)

    def settle(self):
        self.budget.step()
        while self.budget.batches:
            self.complete(self.budget.batches[0])
            self.budget.step()

    def touch(self, index, nbytes=MIB):
        key = 1, index
        self.budget.request(Demand([key], lambda: self.held.update({key: nbytes}), self.refused.append))
        self.settle()


def run(seed, kind=Budget):
    """Let more threads than there are sections fault at random, while another node offers pages."""
    chance, store = random.Random(seed), ModelStore(kind, 8)
    budget, keys = store.budget, [(1, index) for index in range(40)]
    store.costs.update({key: EvictionCost(chance.randrange(3)) for key in keys})
    store.touch(0)
    store.pins.add(keys[0])
    waiting, running = set(), {}

    def fault(thread):
        def granted():
            waiting.remove(thread)
            running[thread] = wanted

        wanted = set(chance.sample(keys, chance.choice([1, 1, 4])))
        running.pop(thread, None)
        waiting.add(thread)
        budget.request(Demand(wanted, granted, store.refused.append, thread=(0, thread)))

    for turn in range(1000):
        if turn < 200:
            if (thread := chance.randrange(40)) < 10 and thread not in waiting:
                fault(thread)
            if chance.random() < 0.1:
                budget.incoming_offers.append(Demand([chance.choice(keys)], lambda: None, lambda offer: None))
        elif not waiting:
            break
        store.held[chance.choice(sorted(store.mapped))] = MIB
        # The other node is full too, and answers an offer only after its own have been answered.
        ready = [it for it in budget.batches if it.cost != EvictionCost.SOLE or not budget.incoming_offers]
        if ready and chance.random() < 0.5:
            store.complete(chance.choice(ready))
        if turn % 5 == 0:
            running.clear()
            budget.tick()
        budget.step()
        assert sum(store.held.values()) <= budget.used <= budget.limit, "exceeded the limit"
        assert all(wanted <= store.gate for wanted in running.values()), "interrupted an instruction"
    assert not waiting, "a thread got no memory"


class BudgetMutant(NamedTuple):
    rules: tuple[int, ...]
    methods: dict


def _finish_early(budget, amount, floor):
    if started := Budget._close(budget, amount, floor):
        budget.finished(budget.batches[-1])
    return started


def _stay_in_batch(budget, key):
    if not budget._batch_of.pop(key, None):
        Budget._unlink(budget, key)


def _only_guarded(budget):
    return Budget._kept(budget) - budget._store.pinned()


budgets = {
    "measured-while-mapped": BudgetMutant((56,), {"_close": _finish_early}),
    "admitted-without-room": BudgetMutant((56,), {"need": lambda budget, keys: 0}),
    "reopened-section-evicted": BudgetMutant((57,), {"_unlink": _stay_in_batch}),
    "pin-closed": BudgetMutant((57,), {"_kept": _only_guarded}),
    "no-guard": BudgetMutant((57,), {"_kept": lambda budget: budget._store.pinned()}),
    "offers-wait-for-offers": BudgetMutant((58,), {"_refuse_offers": lambda budget: None}),
}
