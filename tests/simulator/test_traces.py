"""Scripted traces: each file in traces/ is one interleaving and its effects.

To record them again after a change of the protocol, run ``DSM_TEST_RECORD_TRACES=1 pytest
tests/simulator/test_traces.py`` and read the differences.
"""

import os
from pathlib import Path

import pytest

from simulator.script import replay

FOLDER = Path(__file__).parent / "traces"
TRACES = sorted(FOLDER.glob("*.txt"))


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace(path):
    recorded = path.read_text()
    now = replay(recorded)
    if os.environ.get("DSM_TEST_RECORD_TRACES"):
        path.write_text(now)
    assert now == recorded


def test_a_difference_is_noticed():
    text = (FOLDER / "revocations_in_order.txt").read_text().replace("Send to n0", "Send to n1", 1)
    assert replay(text) != text
