"""The viewers of regions, against the views that processes really have."""

import random

import pytest

from dsm.protocol.memory.viewers import RegionViewers, Viewer

ARENA = 1


@pytest.mark.parametrize("seed", range(20))
def test_a_region_is_vacated_exactly_once_and_never_while_it_has_a_view(seed):
    choose, viewers = random.Random(seed).choice, RegionViewers()
    arenas = {region: choose([0, ARENA]) for region in range(2, 40)}
    live, vacated = list(arenas), []
    views = {Viewer(): set()}

    def report(process):
        viewers.remove(process, set(process.unreported) - views[process])
        for region in list(viewers.unreachable):
            assert not any(region in each for each in views.values())
            viewers.vacate(region)
            vacated.append(region)

    while live:
        process, region = choose(list(views)), choose(live)
        match choose(["open", "open", "open", "delete", "destroy", "fork", "exit"]):
            case "open":
                viewers.add(process, arenas[region] or region)
                views[process].add(region)
            case "delete" if views[process]:
                views[process].pop()
            case "destroy":
                live.remove(region)
                viewers.retire(region, arenas[region])
            case "fork":
                views[child := Viewer()] = set(views[process])
                viewers.inherit(child, {arenas[each] or each for each in views[child]}, [ARENA, *live])
            case "exit" if len(views) > 1:
                viewers.remove(process, process.regions)
                del views[process]
        report(choose(list(views)))
    for process in views:
        views[process].clear()
        report(process)
    assert sorted(vacated) == list(arenas)
