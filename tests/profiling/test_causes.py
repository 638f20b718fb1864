"""Real jobs: a profile gives the right advice first, and following it removes the cost."""

import json

import pytest

from helpers import slow_programs

RELEASE = 'consistency="release" if `dsm run --consistency release --check-races ...` finds no race'
#: Program -> a part of the explanation, and a part of each remedy by the name of the version that follows it.
ADVICE = {
    "lattice": (
        "ranks divide axis 1 of 'f'",
        {"transpose": 'node.array("f", (200, 9, 100), ...).transpose(1, 0, 2)', "release": RELEASE},
    ),
    "task_columns": ("ranks divide axis 1 of 'y'", {"order": 'order="F"', "release": RELEASE}),
    "column_blocks": ("ranks divide axis 2 of 'box'", {"order": 'order="F"', "release": RELEASE}),
    "reshaped": ("different elements", {"first": "in a reshaped view, divide axis 0", "release": RELEASE}),
    "fft": (", but axis ", {"alltoall": "node.alltoall"}),
    "transpose": (", but axis ", {"alltoall": "node.alltoall"}),
    "counters": ("indices of axis 0 in the same pages of 'counts'", {"align": 'align="rows"'}),
    "alternate_rows": ("indices of axis 0", {"align": 'align="rows"', "release": RELEASE}),
    "elimination": ("indices of axis 0", {"align": 'align="rows"', "release": RELEASE}),
    "alternate_elements": ("different elements", {"part": "node.part", "release": RELEASE}),
    "heap_blocks": ("different bytes in the same pages", {"align": "heap.alloc(..., align=4096)"}),
    "solver": ("borders", {"release": RELEASE}),
    "multigrid": ("borders", {"release": RELEASE}),
    "running_total": ("the same elements of 'total'", {"private": "if the changes are sums"}),
    "optimizer": ("the same elements of 'weights'", {"private": "node.allreduce"}),
    "lookups": ("'table' at scattered places", {"take": "in advance, read them in one call: node.take"}),
    "increments": ("'table' at scattered places", {"add_at": "node.add_at"}),
    "stores": ("'table' at scattered places", {"index": "array[indices] = values"}),
    "marks": ("'seen' at scattered places", {"release": RELEASE}),
    "replicas": ("because it has replicas", {"off": "replicas=0"}),
    "one_holder": ("node 0 wrote all of 'data'", {"part": "array[node.part(array)]"}),
}


def run(profile, *words):
    """Return the findings that have advice, and the costs of each version."""
    job = profile(*words)
    findings = job.summary()["findings"]
    print(job.stdout)
    return [it for it in findings if it["remedy"]], json.loads(job.stdout)


def on_arrays(findings):
    """On a busy machine, the waits at barriers can have any length."""
    return [it for it in findings if it["targets"]]


def halves(slow, cured):
    return (
        any(2 * cured[it] <= slow[it] for it in ("bytes", "faults")) and cured["bytes"] < 1.1 * slow["bytes"]
    )


@pytest.mark.parametrize("name", ADVICE)
def test_the_first_advice_halves_the_bytes_or_the_faults(profile, name):
    explanation, remedies = ADVICE[name]
    findings, costs = run(profile, slow_programs.__file__, name, "none", *remedies)
    first, *others = on_arrays(findings)
    assert first["text"].endswith("# slow") and explanation in first["explanation"]
    assert all(it["remedy"] == first["remedy"] for it in others if it["text"].endswith("# slow"))
    for advice, (cure, expected) in zip(first["remedy"].split("; or "), remedies.items(), strict=True):
        assert expected in advice and halves(costs["none"], costs[cure]), cure
        assert costs[cure]["checksum"] == pytest.approx(costs["none"]["checksum"], rel=1e-12), cure


def test_dividing_only_the_rows_of_a_grid_halves_the_bytes_or_the_faults(profile):
    words = "-n", "4", "--nodes", "4", slow_programs.__file__, "grid_blocks", "none", "rows"
    findings, costs = run(profile, *words)
    first = on_arrays(findings)[0]
    assert first["text"].endswith("# slow") and "ranks divide axis 1 of 'grid'" in first["explanation"]
    assert first["remedy"].startswith("do not divide axis 1: give each rank one block of axis 0")
    assert halves(costs["none"], costs["rows"]) and costs["rows"]["checksum"] == costs["none"]["checksum"]


def test_more_memory_halves_the_bytes_of_eviction(profile):
    findings, costs = run(profile, "--memory", "40M", slow_programs.__file__, "eviction", "none")
    first = on_arrays(findings)[0]
    assert first["text"].endswith("# slow") and first["remedy"] == "raise --memory"
    _, cured = run(profile, "--memory", "200M", slow_programs.__file__, "eviction", "memory")
    assert halves(costs["none"], cured["memory"])


@pytest.mark.parametrize(
    ("cause", "remedy", "cure"),
    [("late rank", "node.tasks", "tasks"), ("contended lock", "outside the lock", "outside")],
)
def test_the_remedy_shortens_a_wait_without_traffic(profile, cause, remedy, cure):
    def find(version):
        findings, _ = run(profile, slow_programs.__file__, cause.replace(" ", "_"), version)
        return [it for it in findings if it["text"].endswith("# slow")]

    first = find("none")[0]
    assert first["cause"] == cause and remedy in first["remedy"]
    assert sum(it["seconds"] for it in find(cure) if it["cause"] == cause) < first["seconds"] / 3


def test_a_late_rank_is_named_with_the_line_that_delays_it(profile):
    summary = profile("-n", "4", slow_programs.__file__, "late_rank", "none").summary()
    (work,) = [it["line"] for it in summary["lines"] if it["text"].endswith("# work")]
    first = next(it for it in summary["findings"] if it["cause"] != "start")
    assert first["explanation"].startswith("waiting for rank 3, ")
    assert first["remedy"].endswith(f"rank 3 takes longer at slow_programs.py:{work}")


def test_false_sharing_is_found_although_release_pages_stop_faulting(profile):
    code = """
        node = dsm.attach()
        mine = node.array("a", (600, 900), consistency="release")[node.rank :: 2]
        for _ in range(100):
            mine += 1
            node.barrier()
    """
    summary = profile(code=code).summary()
    first = on_arrays(summary["findings"])[0]
    assert (first["text"], first["cause"]) == ("mine += 1", "false sharing")
    assert "release" not in first["remedy"]
    assert summary["arrays"][0]["moved_bytes"] > 10 * 600 * 900 * 8
