"""The eviction policy."""

import pytest

from dsm.protocol.memory.eviction_policy import STALLED_TICKS, Budget, Demand, EvictionCost, FaultCycles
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


def _beside_a_full_peer(last_copies):
    store = ModelStore(sections=128)
    store.is_peer_full = True
    for index in range(last_copies):
        store.costs[1, index] = EvictionCost.SOLE
        store.touch(index)
    return store


def test_a_node_shrinks_its_working_set_before_it_burdens_a_full_peer():
    store = _beside_a_full_peer(120)
    for index in range(1000, 1100):
        store.touch(index)
    assert min(store.evicted) == 1000


def test_a_full_peer_gets_little_more_than_is_missing():
    assert _beside_a_full_peer(129).evicted == [0, 1, 2, 3, 4]


def test_ordinary_offers_do_not_displace_the_pages_in_use():
    store = ModelStore(sections=64)
    for index in range(16):
        store.touch(index)
    for key in [(2, index) for index in range(64)]:
        store.held[key], store.costs[key] = MIB, EvictionCost.SOLE
        store.budget.incoming_offers.append(
            Demand([key], lambda: None, store.refused.append, is_urgent=False)
        )
        store.settle()
    assert len(store.refused) == 24
    assert not store.evicted


def test_a_few_pages_are_not_evicted_ahead_of_demand():
    store = _beside_a_full_peer(120)
    store.held[1, 1000] = 4096
    store.budget.changed((1, 1000))
    store.settle()
    assert not store.evicted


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
    store.budget.incoming_offers.append(Demand([(1, 0)], pytest.fail, store.refused.append))
    store.budget.arriving = 1
    store.budget.step()
    assert not store.refused
    store.budget.arriving = 0
    store.budget.step()
    assert store.refused


def test_a_demand_times_out_if_a_worker_never_unmaps():
    store = ModelStore(timeout_ticks=300)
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
