"""report.html in Chromium, from constructed recordings."""

import math

import pytest

from dsm.profiling.model import ACTIVITY_LABELS
from dsm.profiling.report import render_report
from dsm.protocol.wire.monitoring.profile import (
    ACTIVITIES,
    ArrayRecording,
    RankRecording,
    Recording,
    SampledPage,
    Site,
    SiteTotal,
)
from helpers.browsers import checked_browser, find
from helpers.constructed_profiles import BEGAN, bitmap, noisy_job, summary_of, timeline

#: Moves the pointer to fractions of an element's width and height, and returns the tooltip.
POINT = """
    const [target, x, y] = arguments, tip = document.getElementById("tooltip");
    target.scrollIntoView({ block: "center" });
    const box = target.getBoundingClientRect();
    const at = { clientX: box.left + x * box.width, clientY: box.top + y * box.height, bubbles: true };
    tip.replaceChildren();
    document.elementFromPoint(at.clientX, at.clientY).dispatchEvent(new PointerEvent("pointermove", at));
    return tip.innerText.replaceAll("\\n", " ");
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with checked_browser(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser


@pytest.fixture
def show(browser, tmp_path):
    def show(recordings, *text):
        page = tmp_path / "report.html"
        page.write_bytes(render_report(summary_of(recordings, *text), recordings))
        browser.get(page.as_uri())
        return page

    return show


def tooltip(browser, selector, x, y=0.5):
    return browser.execute_script(POINT, find(browser, selector), x, y)


def count(browser, selector):
    return browser.execute_script("return document.querySelectorAll(arguments[0]).length", selector)


def writers(shape, *cells_by_node, **options):
    nbytes = 8 * math.prod(shape)
    array = ("a", shape, nbytes, -(-nbytes // 4096), "sequential")
    return [
        Recording(
            node, "ash", BEGAN, BEGAN + 1, arrays=[ArrayRecording(*array, written=bitmap(it), **options)]
        )
        for node, it in enumerate(cells_by_node)
    ]


def test_names_and_source_stay_text(browser, show):
    text = '<!--<script></script><b id="injected">$script &amp; é'
    show(noisy_job(1, 1, 1, text), text)
    for selector in (
        ".headline",
        ".note",
        ".finding .source",
        ".finding .pill",
        "#ranks",
        "#lines",
        "#arrays",
    ):
        assert text in find(browser, selector).text
    assert count(browser, "#injected, [src], [href]") == 0


def test_a_job_without_ranks_has_only_a_headline(browser, show):
    show([], "no ranks")
    assert find(browser, ".headline").text == "no ranks"
    assert count(browser, "section:not([hidden])") == 1


def test_the_timeline_aligns_the_nodes(browser, show):
    early = Recording(0, "ash", BEGAN, BEGAN + 7, [RankRecording(0, timeline=timeline(*ACTIVITIES))])
    late = Recording(1, "elm", BEGAN + 4, BEGAN + 7, [RankRecording(1, timeline=timeline("pages"))], bin_s=3)
    show([early, late])
    for at, label in enumerate(ACTIVITY_LABELS.values()):
        first, second = (tooltip(browser, f"[aria-label^='rank {it}']", (at + 0.5) / 7) for it in (0, 1))
        assert first.endswith(f"{at}–{at + 1} s 100 % {label}")
        assert second.endswith("not running" if at < 4 else "100 % waiting for pages")


@pytest.mark.parametrize(
    ("shape", "order", "point", "expected"),
    [
        ((1024, 1024), "C", (0.9, 0.1), "[0:512] written by node 0"),
        ((1024, 1024), "C", (0.1, 0.508), "[512:513] written by nodes 0, 1"),
        ((1024, 1024), "C", (0.1, 0.9), ""),
        ((1024, 1024), "F", (0.6, 0.1), "[..., 513:768] written by node 1"),
        ((2, 1 << 19), "C", (0.4, 0.9), "[1:2] written by node 1"),
        ((2, 1 << 19), "C", (0.6, 0.6), ""),
        ((1 << 20,), "C", (0.1, 0.9), "[0:524288] written by node 0"),
    ],
)
def test_a_picture_follows_the_shape(browser, show, shape, order, point, expected):
    show(writers(shape, range(513), range(512, 768), order=order))
    assert tooltip(browser, ".written svg", *point) == expected


def test_a_small_array_is_a_strip_that_ends_inside_its_last_page(browser, show):
    show(writers((40, 16), [0], [1]))
    assert find(browser, ".written svg").size["height"] < 30
    assert tooltip(browser, ".written svg", 0.9) == "[32:40] written by node 1"


def test_a_divided_inner_axis_gets_its_own_picture(browser, show):
    recordings = writers((40, 8, 512), range(320), range(320))
    for node, it in enumerate(recordings):
        pages = [SampledPage(8 * row + 4 * node, 0.1, 1, 1, 0) for row in range(40)]
        it.ranks.append(RankRecording(node, 1))
        it.sites.append(Site("p.py", 1, "access", "a"))
        it.texts.append("")
        it.totals.append(SiteTotal(0, node, 1, 40, pages=pages))
    show(recordings)
    assert "divide axis 1" in find(browser, ".divided").text
    assert tooltip(browser, ".divided svg", 0.9) == "[:, 4:8] written by node 1"


def test_a_heap_has_no_picture(browser, show):
    show(writers((4096,), [0], is_array=False))
    assert (count(browser, ".array"), count(browser, "figure")) == (1, 0)


def test_a_large_job_stays_small_and_fits_the_window(browser, show):
    page = show(noisy_job(100, 10, 300, "long" * 1000), "long " * 1000)
    assert page.stat().st_size < 4_500_000
    find(browser, "#order [value='-1']").click()
    assert find(browser, ".mean + .track strong").text == "rank 999"
    find(browser, "#ranks button").click()
    assert count(browser, "#ranks > .track svg") == 1000
    assert browser.execute_script("return document.documentElement.scrollWidth <= innerWidth")
    find(browser, "#filter").send_keys("long3")
    assert count(browser, ".array") == 1
    assert "leaves out" in find(browser, "#arrays").text
