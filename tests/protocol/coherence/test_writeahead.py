"""Read-ahead for writing leaves the pages between a worker's runs to their writers."""

from types import SimpleNamespace

import pytest

from dsm.protocol.coherence.prefetch.readahead import ReadAhead
from dsm.protocol.coherence.prefetch.writeahead import restrict

PAGE, WINDOW = 1000, 64


def restricted(runs, written=(), rewritable=()):
    def count_rewritable(region, page, last):
        return next((p - page for p in range(page, last + 1) if p not in rewritable), last + 1 - page)

    history = SimpleNamespace(
        written=lambda region, page, count: bytes(p in written for p in range(page, page + count)),
        rewritable=count_rewritable,
    )
    region = SimpleNamespace(
        number=1, read_ahead=ReadAhead(4096, has_one_writer=True, is_frugal=lambda: False)
    )
    kept = restrict(history, region, PAGE, 0, runs)
    return {page for start, count, _ in kept for page in range(start, start + count)}


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("behind", "ahead"),
    [
        ("wwwwww......wwwwww......w", 4),
        ("wwwwww......wwww......w", 2),  # the shortest run counts
        ("wwww....wwww", 0),
        ("wwww....wwwwwwwww", WINDOW),  # the pattern has ended
        ("www.www.www.w", WINDOW),  # short gaps
        ("w.w.ww.w.", WINDOW),  # a column
        ("w", WINDOW),
    ],
)
def test_a_scan_ends_where_the_earlier_runs_did(behind, ahead, sign):
    written = {PAGE - sign * back for back, mark in enumerate(reversed(behind), 1) if mark == "w"}
    window = PAGE + 1 if sign > 0 else PAGE - WINDOW, WINDOW, -1
    assert restricted([window], written) == {PAGE + sign * (1 + each) for each in range(ahead)}


def test_a_stride_that_rewrites_pages_takes_no_others():
    runs = [(PAGE + step, 1, -1) for step in (10, 20, 30)]
    assert restricted(runs, rewritable={PAGE, PAGE + 20}) == {PAGE + 20}
    assert len(restricted(runs, rewritable={PAGE + 20})) == 3
