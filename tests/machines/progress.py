"""A pytest plugin for long runs: it prints each result immediately, and can resume from that output."""

import re
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--resume", type=Path, help="leave out the tests that passed in this earlier output")


def pytest_collection_modifyitems(config, items):
    if log := config.getoption("resume"):
        results = dict(re.findall(r"^(tests/.*) (passed|failed) in \S+ s$", log.read_text("latin-1"), re.M))
        items[:] = [item for item in items if results.get(item.nodeid) != "passed"]


_reports = []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    _reports.append(report := (yield))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    _reports.clear()
    result = yield
    outcomes = {report.outcome for report in _reports}
    outcome = next(each for each in ("failed", "skipped", "passed") if each in outcomes)
    print(f"\n{item.nodeid} {outcome} in {sum(report.duration for report in _reports):.2f} s", flush=True)
    for report in _reports:
        if report.failed:
            print(report.longreprtext, report.capstderr, sep="\n", flush=True)
    return result
