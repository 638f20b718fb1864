"""Without replicas, the death of a page's former home does not harm the page."""

import pytest

from simulator.script import ReleaseScript


def settle(script):
    """Deliver all messages between live nodes, and return the output."""
    output = []
    for _ in range(100):
        busy = [ends for ends, queue in script.links.items() if queue and script.gone.isdisjoint(ends)]
        steps = [f"deliver n{a} n{b}" for a, b in busy]
        steps += [f"lowered n{node}" for node, tokens in script.lowering.items() if tokens]
        if not steps:
            return "\n".join(output)
        output += map(script.run, steps)
    raise AssertionError("the nodes keep sending messages")


def start(first_home, *lines):
    script = ReleaseScript()
    for line in (f"cluster nodes=4 pages=1 home={first_home}", *lines):
        script.run(line)
        settle(script)
    return script


def kill_node_1(script):
    lines = ("crash n1", "lost n0 n1", "lost n2 n1", "lost n3 n1")
    return "\n".join([*map(script.run, lines), settle(script)])


@pytest.mark.parametrize("first_home", [0, 1])
def test_a_diff_sent_to_a_dying_former_home_reaches_the_new_home(first_home):
    script = start(first_home, "rehome n1 p0 w1", "fault n3 p0 write w2", "rehome n2 p0 w3")
    for line in ("release n3 t1", "lowered n3", "deliver n3 n1"):
        script.run(line)
    before, released, _ = kill_node_1(script).partition("n3: Released")
    assert released
    assert "n2: Apply r1 p0" in before


@pytest.mark.parametrize("first_home", [0, 1])
def test_a_reader_finds_a_page_whose_former_home_has_died(first_home):
    script = start(first_home, "rehome n1 p0 w1", "rehome n2 p0 w2")
    kill_node_1(script)
    script.run("fault n3 p0 read w3")
    assert "n3: Wake waiter 3, status 0" in settle(script)


def test_the_first_directory_learns_of_every_move():
    script = start(0, "rehome n1 p0 w1", "rehome n2 p0 w2")
    assert script.engines[0].regions[1].placement.directory(0) == 2


def test_a_release_ends_if_the_page_is_lost():
    script = start(1, "fault n3 p0 write w1")
    script.run("release n3 t1")
    assert "n3: Released" in kill_node_1(script)
