"""The eviction policy."""

import pytest

from dsm.memory.budget import STALLED_TICKS, Budget, Demand, EvictionCost, FaultCycles
from helpers.budgets import MIB, ModelStore, budgets, run


def test_the_limit_holds_and_every_thread_gets_memory():
    for seed in range(30):
        run(seed)


@pytest.mark.parametrize("name", budgets)
def test_a_deliberate_bug_is_found(name):
    with pytest.raises(AssertionError):
        for seed in range(30):
            run(seed, type("Broken", (Budget,), budgets[name].methods))


def test_a_section_in_use_survives_a_scan():
    store = ModelStore(sections=64)
    for index in range(400):
        store.touch(index)
        if index >= 100:
            store.touch(1000)
    assert 300 in store.evicted
    assert 1000 not in store.evicted


def test_clean_copies_go_first_and_only_copies_last():
    store = ModelStore()
    for index, cost in enumerate([EvictionCost.SOLE, EvictionCost.DIRTY, EvictionCost.CLEAN]):
        store.held[1, index], store.costs[1, index] = MIB, cost
        store.budget.changed((1, index))
    store.budget.set_overhead(16 * MIB)
    store.settle()
    assert store.evicted == [2, 1, 0]


def test_sparse_sections_are_closed_but_not_evicted():
    store = ModelStore()
    for index in range(200):
        store.touch(index, 4096)
    assert len(store.budget.charges) == 200
    assert not store.evicted


def test_a_lower_target_frees_memory():
    store = ModelStore(sections=64)
    for index in range(50):
        store.touch(index)
    store.budget.resize(64 * MIB, 16 * MIB)
    store.settle()
    assert store.budget.used <= 16 * MIB


def test_only_the_limit_refuses_a_demand():
    store = ModelStore()
    store.budget.resize(16 * MIB, 4 * MIB)
    store.has_peer = False
    for index in range(17):
        store.costs[1, index] = EvictionCost.SOLE
        store.touch(index)
    for _ in range(STALLED_TICKS):
        store.budget.tick()
        store.settle()
    assert [demand.keys for demand in store.refused] == [[(1, 16)]]


def test_an_offer_is_not_declined_while_earlier_ones_are_arriving():
    store = ModelStore()
    store.budget.set_overhead(16 * MIB)
    store.budget.guests.append(Demand([(1, 0)], pytest.fail, store.refused.append))
    store.budget.arriving = 1
    store.budget.step()
    assert not store.refused
    store.budget.arriving = 0
    store.budget.step()
    assert store.refused


def test_a_demand_times_out_if_a_worker_never_unmaps():
    store = ModelStore(patience=300)
    store.budget.open([(1, index) for index in range(16)])
    store.budget.request(Demand([(1, 16)], pytest.fail, store.refused.append))
    for _ in range(300):
        assert not store.refused
        store.budget.step()
        store.budget.tick()
    assert store.refused


def test_an_instruction_that_loses_its_sections_gets_them_together():
    cycles = FaultCycles()
    sizes = [len(cycles.sections((0, 0), 7, (1, index), 256 * index)) for index in (1, 2, 8, 9, 1, 3)]
    assert sizes == [1, 1, 1, 1, 4, 1]
