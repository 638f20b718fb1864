"""No bytes from a peer make the C code leave its memory or do something undefined."""

import shutil
from fnmatch import fnmatchcase

import pytest

from helpers.c_source import NATIVE
from helpers.matrix import EVERYTHING
from sanitizers import build, coverage, inventory, running

pytestmark = pytest.mark.timeout(800)

SEEDS = 300 if EVERYTHING else 100
#: A change of a protocol changes what each seed reaches, so further seeds may fill the gaps.
MORE_SEEDS, MOST_SEEDS = 25, 400
#: A check without which the first seed must fail.
MUTANT = "manager/diffs/diff.c", "run.offset + run.length > DSM_BLOCK || "


def test_damaged_messages_reach_every_parser_and_break_none(tmp_path):
    if not shutil.which("gcov") or running.python("-c", "").returncode:
        pytest.skip("the sanitizers do not work on this system")
    build.build(tmp_path)
    seeds = range(SEEDS)
    while True:
        failures = running.run_seeds(tmp_path, seeds)
        assert not failures, failures
        missed = coverage.missed_lines(tmp_path)
        gaps = inventory.gaps(missed)
        if not gaps or seeds.stop >= MOST_SEEDS:
            break
        seeds = range(seeds.stop, seeds.stop + MORE_SEEDS)
    assert not gaps, "make workers.py reach these, or see inventory.py:\n" + "\n".join(gaps)
    assert [it for it in inventory.patterns() if not any(fnmatchcase(name, it) for name in missed)] == []

    # A build in which the sanitizers see nothing must not pass.
    build.remove_text(tmp_path, NATIVE / MUTANT[0], MUTANT[1])
    assert "AddressSanitizer" in running.run_seeds(tmp_path, range(1))


def test_no_c_code_of_a_worker_reads_from_a_peer():
    assert inventory.worker_readers() == inventory.LOCAL_READERS
