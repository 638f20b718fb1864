"""A plugin that runs numpy's own tests with dsm.numpy in the place of numpy.  Every array counts as large.

usage: python -m pytest -p whole.numpy_suite --pyargs numpy.fft.tests.test_helper
"""

import os
from pathlib import Path

import numpy
import pytest

import dsm
import dsm.numpy
from dsm.numpy import job, memory, names

LINES = Path(__file__).with_name("excused.txt").read_text().splitlines()
EXCUSED = {line.strip() for line in LINES if line and not line.startswith("#")}
REPLACEMENTS = {id(it.__wrapped__): it for it in names.REPLACED.values()} | {id(numpy): dsm.numpy}


def pytest_collection_modifyitems(items):
    for module in {item.module for item in items}:
        vars(module).update({name: REPLACEMENTS.get(id(it), it) for name, it in vars(module).items()})
    for item in items:
        if ".".join(filter(None, (item.cls and item.cls.__name__, item.originalname))) in EXCUSED:
            item.add_marker(pytest.mark.skip)
    items[:] = [item for item in items if not item.get_closest_marker("slow")]
    dsm.start(workers=int(os.environ.get("RANKS", 2)))
    memory.threshold = 0


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"{job.calls} parallel calls")
