"""trace.json, from constructed recordings."""

import json

import pytest
from msgspec.structs import replace

from dsm.profiling.trace import render_trace
from dsm.protocol.wire.monitoring.profile import RankRecording, Recording, Site
from helpers.constructed_profiles import BEGAN, noisy_job, timeline

SITES = [Site("/src/lu.py", 17, "access", "a"), Site("", 0, "barrier", "")]
NODE = Recording(0, "ash", BEGAN, BEGAN + 4, [RankRecording(0)], SITES, ['a["\udcff"] = 1', ""])


def events(phase, *recordings):
    return [it for it in json.loads(render_trace(recordings))["traceEvents"] if it["ph"] == phase]


def counters(pid, *recordings):
    return [(it["ts"] / 1e6, it["args"]) for it in events("C", *recordings) if it["pid"] == pid]


@pytest.mark.parametrize("recordings", [[], [Recording(0, "ash", BEGAN, BEGAN)]])
def test_a_job_without_ranks_has_no_events(recordings):
    assert json.loads(render_trace(recordings))["traceEvents"] == []


def test_each_rank_is_named_with_its_host():
    other = replace(NODE, node=1, host="elm", ranks=[RankRecording(1), RankRecording(-1)])
    names = [it["args"]["name"] for it in events("M", other, NODE) if it["name"] == "process_name"]
    assert names == ["other ranks on elm (node 1)", "rank 0 on ash (node 0)", "rank 1 on elm (node 1)"]


def test_a_slice_has_its_line_and_array_and_counts_from_the_earliest_node():
    (wait,) = events("X", NODE, replace(NODE, node=1, began=BEGAN + 1, waits=[(0, 0, 0.5, 0.01)]))
    assert (wait["name"], wait["ts"], wait["dur"]) == ("access a at lu.py:17", 1_500_000, 10_000)
    assert wait["args"] == {"file": "/src/lu.py", "line": 17, "source": NODE.texts[0], "target": "a"}


@pytest.mark.parametrize(
    ("pieces", "slices"),
    [
        pytest.param([(0, 100), (0, 0), (0, 200)], [(1, 0, 300)], id="one wait"),
        pytest.param([(0, 0), (0, 100.2)], [(1, 0, 200.2)], id="a return to Python"),
        pytest.param([(0, 0), (0, 110)], [(1, 0, 100), (1, 110, 100)], id="two waits"),
        pytest.param([(0, 0), (1, 100)], [(1, 0, 100), (1, 100, 100)], id="two sites"),
        pytest.param([(0, 0), (1, 99.999)], [(1, 0, 100), (1, 100, 99.999)], id="rounding"),
        pytest.param([(0, 0), (0, 50), (0, 100), (0, 150)], [(1, 0, 200), (2, 50, 200)], id="two threads"),
    ],
)
def test_pieces_are_joined_and_never_overlap_on_a_track(pieces, slices):
    node = replace(NODE, waits=[(site, 0, start_ms / 1000, 0.1) for site, start_ms in pieces])
    assert [(it["tid"], it["ts"] / 1000, it["dur"] / 1000) for it in events("X", node)] == slices


def test_short_waits_in_quick_succession_stay_apart():
    node = replace(NODE, waits=[(0, 0, 0, 0.01), (0, 0, 0.0102, 0.01)])
    assert [it["dur"] for it in events("X", node)] == [10_000, 10_000]


def test_counters_share_one_axis():
    ranks = [RankRecording(1, timeline=timeline("pages"))]
    late = replace(NODE, node=1, began=BEGAN + 0.5, bin_s=2.0, ranks=ranks)
    assert [(at, it["pages"]) for at, it in counters(2, NODE, late)] == [(0, 50), (1, 100), (2, 50), (3, 0)]


def test_a_recording_can_end_inside_a_bin():
    ranks = [RankRecording(0, timeline=timeline("computing") + bytes([128, 0, 0, 0, 0, 0, 0]))]
    node = replace(NODE, ended=BEGAN + 1.5, ranks=ranks)
    assert counters(1, node) == [(0, {"computing": 100}), (1.5, {"computing": 0})]


def test_a_large_job_keeps_all_ranks_and_the_longest_waits():
    recordings = noisy_job(100, 10, 10, "long" * 1000)
    trace = render_trace(recordings)
    found = json.loads(trace)["traceEvents"]
    assert len(trace) < 5_000_000
    assert len({it["pid"] for it in found if it["ph"] == "C"}) == 1000
    assert min(it["dur"] for it in found if it["ph"] == "X") > 1_900_000
