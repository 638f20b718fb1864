"""A short run of `make histories`."""

import pytest
from msgspec import structs

from histories.checker import NotSerializable, Undecided, check_history
from histories.run import record_history
from histories.workload import PAGES


def test_eight_processes_are_strictly_serializable_while_they_are_killed_and_stopped(tmp_path):
    history = record_history(seed=1, events=4, folder=tmp_path)
    check_history(history, PAGES)
    assert {step.caller.partition(" ")[2] for step in history if step.end} >= {
        f"{kind} {operation}"
        for kind in ("worker", "blocking", "asyncio")
        for operation in ("read", "edit", "update", "transact")
    }
    # The journals have enough detail to reveal a single stale read.
    edit = min((s for s in history if s.caller.endswith("edit") and s.end), key=lambda step: step.end)
    stale = structs.replace(edit, start=edit.end + 1, end=edit.end + 2, writes={})
    with pytest.raises((NotSerializable, Undecided)):
        check_history([*history, stale], PAGES, max_dead_ends=1000)
