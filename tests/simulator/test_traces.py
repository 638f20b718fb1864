"""Scripted traces: each file in traces/ is one interleaving and its effects.

To record them again after a change of the protocol, run ``DSM_TEST_RECORD_TRACES=1 pytest
tests/simulator/test_traces.py`` and read the differences.
"""

import os
from pathlib import Path

import pytest

from simulator.script import ReleaseScript, Script, replay

FOLDER = Path(__file__).parent / "traces"
TRACES = sorted(FOLDER.rglob("*.txt"))


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace(path):
    recorded = path.read_text()
    now = replay(recorded, Script() if path.parent == FOLDER else ReleaseScript())
    if os.environ.get("DSM_TEST_RECORD_TRACES"):
        path.write_text(now)
    assert now == recorded


def test_a_difference_is_noticed():
    text = (FOLDER / "revocations_in_order.txt").read_text().replace("Send to n0", "Send to n1", 1)
    assert replay(text) != text


def test_every_rule_of_release_consistency_has_a_trace():
    numbers = {int(path.stem.split("_")[1]) for path in TRACES if path.parent != FOLDER}
    assert numbers >= {1, 2, 3, 4, 5, 6, 9, 11, 13, 14, 15, 16}
