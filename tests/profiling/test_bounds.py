"""A node's recording has a bounded size, and loses no time at its limits."""

from types import SimpleNamespace

import numpy as np
import pytest

from dsm._native import ffi, lib
from dsm.manager.profile.sites import MAX_SITES, MAX_TOTALS, SiteTable
from dsm.manager.profile.timeline import BINS, MAX_WAITS, Timelines
from dsm.protocol.wire.monitoring.profile import ACTIVITIES, USAGE_CELLS, WAIT_KINDS

HOUR_NS = 3600 * 10**9


def test_c_and_python_agree():
    assert [getattr(lib, f"DSM_WAIT_{it.upper()}") for it in WAIT_KINDS[:-2]] == [*range(lib.DSM_WAIT_KINDS)]
    assert lib.DSM_USAGE_CELLS == USAGE_CELLS == 8 * lib.DSM_USAGE_BYTES


def test_a_month_fits_into_the_timeline_and_keeps_its_longest_waits():
    timelines, durations = Timelines(0), np.random.default_rng(0).permutation(72_000).reshape(720, 100)
    for hour, lengths in enumerate(durations):
        timelines.extend_to((hour + 1) * HOUR_NS)
        timelines.add_presence(0, hour * HOUR_NS, (hour + 1) * HOUR_NS)
        waited = np.zeros((BINS, lib.DSM_WAIT_KINDS), np.int64)
        waited[hour * HOUR_NS // timelines.bin_ns, lib.DSM_WAIT_BARRIER] = HOUR_NS // 4
        timelines.add_bins(0, waited, timelines.bin_ns, 0, 0)
        timelines.add_waits(0, np.stack([0 * lengths, 0 * lengths, lengths], axis=1))
    shares = np.frombuffer(timelines.shares(0, 720 * HOUR_NS), np.uint8).reshape(-1, len(ACTIVITIES)) / 255
    assert BINS // 2 <= len(shares) <= BINS
    assert shares.mean(axis=0) == pytest.approx([0.75, 0, 0.25, 0, 0, 0, 0], abs=0.01)
    assert sorted(round(it[3] * 1e9) for it in timelines.waits()) == [*range(72_000 - MAX_WAITS, 72_000)]


@pytest.mark.parametrize("ranks", [1, 16])
def test_sites_beyond_the_limits_are_merged(ranks):
    table = SiteTable(SimpleNamespace(object_name=str))
    site = ffi.new("struct dsm_site *", {"kind": lib.DSM_WAIT_LOCK, "totals": {"ns": 10**9}})
    for line in range(1, 2001):
        site.object, site.source = line, {"words": 3, "stack": [line, 1, ord("p")]}
        for rank in range(ranks):
            table.add(site, line, rank, "/", False, 0)
    totals = table.totals()
    assert len(table.sites) <= MAX_SITES + 1 and len(totals) <= MAX_TOTALS + ranks
    assert sum(it.seconds for it in totals) == 2000 * ranks


def test_ranks_sample_the_same_rounds_in_any_order():
    def sample(keys):
        totals = ffi.new("struct dsm_totals *")
        for key in keys:
            lib.dsm_totals_add(totals, ffi.new("struct dsm_totals *", {"rounds": [{"key": key}]}))
        return [it.key for it in totals.rounds]

    chosen = sample(range(1, 10_000))
    assert chosen == sample(range(9999, 0, -1))
    assert min(np.histogram(chosen, 4, (0, 10_000))[0]) >= 8


def test_the_period_of_a_site_omits_a_pause_after_its_first_waits():
    table = SiteTable(SimpleNamespace(object_name=str))
    for second in (1, *range(60, 70)):
        times = {"began": second * 10**9, "ended": (second + 1) * 10**9}
        site = ffi.new("struct dsm_site *", {"kind": lib.DSM_WAIT_LOCK, "totals": {"ns": 10**8}, **times})
        table.add(site, 1, 0, "/", False, 0)
    assert table.totals()[0].active_s == pytest.approx(11)
