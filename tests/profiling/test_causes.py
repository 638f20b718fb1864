"""Real jobs: a profile names each planted cause at its line, and the cause's remedy removes it."""

import pytest

from helpers import slow_programs


@pytest.mark.parametrize(
    ("cause", "target", "remedy"),
    [
        ("false sharing", "counts", 'node.array("counts", ..., align="rows")'),
        ("true sharing", "total", "node.allreduce"),
        ("scattered reads", "table", "node.take"),
        ("scattered writes", "table", "node.add_at"),
        ("one holder", "data", "array[node.part(array)]"),
        ("eviction", "data", "--memory"),
        ("late rank", None, "node.tasks"),
        ("contended lock", "results", "outside the lock"),
    ],
)
def test_the_remedy_removes_the_cause(profile, cause, target, remedy):
    def find(version, memory):
        options = ("--memory", memory) if cause == "eviction" else ()
        summary = profile(*options, slow_programs.__file__, cause.replace(" ", "_"), version).summary()
        # On a busy machine, ranks reach the barriers after their start and their setup at any time.
        return [it for it in summary["findings"] if it["text"] != "node.barrier()" and it["remedy"]]

    first = find("slow", "40M")[0]
    assert first["text"].endswith("# slow")
    assert (first["cause"], first["targets"]) == (cause, [target] if target else [])
    assert remedy in first["remedy"]
    left_s = sum(it["seconds"] for it in find("cured", "200M") if it["cause"] == cause)
    assert left_s < first["seconds"] / 3


def test_a_late_rank_is_named_with_the_line_that_delays_it(profile):
    summary = profile("-n", "4", slow_programs.__file__, "late_rank", "slow").summary()
    (work,) = [it["line"] for it in summary["lines"] if it["text"].endswith("# work")]
    first = next(it for it in summary["findings"] if it["cause"] != "start")
    assert first["explanation"] == "waiting for rank 3, the last in 100 % of the rounds"
    assert first["remedy"].endswith(f"rank 3 takes longer at slow_programs.py:{work}")


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_false_sharing_is_found_although_its_pages_move_at_barriers(profile, consistency):
    code = """
        node = dsm.attach()
        mine = node.array("a", (600, 900))[node.rank :: 2]
        for _ in range(100):
            mine += 1
            node.barrier()
    """
    findings = profile(code=code, DSM_CONSISTENCY=consistency).summary()["findings"]
    first = next(it for it in findings if it["cause"] not in ("start", "late rank"))
    assert (first["text"], first["cause"]) == ("mine += 1", "false sharing")
    assert ("release" in first["remedy"]) == (consistency == "sequential")


def test_a_disabled_fast_path_is_blamed_instead_of_the_program(profile):
    code = """
        node = dsm.attach()
        table = node.array("table", 2_000_000, replicas=1)
        table[node.part(table)] = 1
        node.barrier()
        table[np.random.default_rng(node.rank).integers(len(table), size=2000)] += 1
        node.barrier()
    """
    findings = profile(code=code).summary()["findings"]
    first = next(it for it in findings if "+= 1" in it["text"])
    assert first["cause"] == "slow path" and "because it has replicas" in first["explanation"]
    assert "replicas=0" in first["remedy"] and "add_at" in first["remedy"]
