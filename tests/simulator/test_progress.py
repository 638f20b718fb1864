"""Instructions that need several pages together finish, however many nodes compete for the pages."""

import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from helpers.matrix import repeats
from simulator import Shape, SimulatedCluster
from simulator.plans import FAST_VARIANTS
from simulator.program import UNIQUE, Touch

MILLISECOND = 1_000_000


@pytest.fixture(params=["engine", *FAST_VARIANTS])
def make_cluster(request):
    if request.param == "engine":
        return SimulatedCluster
    return lambda seed, shape: SimulatedCluster(seed, shape, FAST_VARIANTS[request.param])


def compete(make_cluster, nodes, pages_each, rounds, seed, workers=1):
    """Run `rounds` instructions in every worker that write the same pages in different orders."""
    shape = Shape(nodes, workers, 1)
    options = RegionOptions(nbytes=4 * 65536, page_size=65536, home="cyclic")
    shape.regions.append(RegionInfo(1, options, ADDRESS_LOW, tuple(range(nodes))))
    cluster = make_cluster(seed, shape)
    programs = {}
    for thread in cluster.threads:
        pages = list(range(pages_each))
        cluster.world.random.shuffle(pages)
        accesses = tuple((page, 0, UNIQUE) for page in pages)
        programs[thread.number] = [Touch(1, accesses, 5) for _ in range(rounds)]
    cluster.run_programs(programs, 400_000, spread=10_000)
    return cluster.world.now


@pytest.mark.parametrize("seed", range(repeats(10)))
def test_two_nodes_that_need_the_same_two_pages_finish(make_cluster, seed):
    assert compete(make_cluster, 2, 2, 20, seed) < 2000 * MILLISECOND


@pytest.mark.parametrize("nodes", [4, 8, 16])
@pytest.mark.parametrize("pages", [2, 3])
def test_many_nodes_that_need_the_same_pages_finish(make_cluster, nodes, pages):
    for seed in range(repeats(3)):
        assert compete(make_cluster, nodes, pages, 4, seed) < 20_000 * MILLISECOND
