"""The dashboard in Chromium.  `make dashboard` also runs it with 10 nodes and 10 million pages."""

import os
import socket
import statistics

import pytest

from dsm.testing import Cluster
from helpers import dashboards as programs
from helpers.browsers import checked_browser, find, wait_text
from helpers.companies import kill_node
from helpers.dashboards import MARKUP, dashboard

pytest.importorskip("aiohttp")
pytest.importorskip("prometheus_client")

#: Returns the number of opaque colours in the first map, which is the number of owners.
COUNT_OWNERS = """
    const canvas = document.querySelector(".map canvas");
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return new Set(new Uint32Array(data.buffer).filter((pixel) => pixel >>> 24 === 255)).size;
"""


@pytest.fixture
def browser(tmp_path):
    with checked_browser(tmp_path) as browser:
        yield browser


def test_a_job_from_its_start_to_its_end(browser):
    with Cluster(2) as cluster, dashboard(cluster.managers[1].socket, 0.3) as site:
        cluster.all(programs.own_block, MARKUP, 512, "release")
        cluster.workers[0].call(programs.use_everything, MARKUP)
        browser.get(site.url)
        for panel in ("#maps", "#locks", "#heaps", "#types"):
            wait_text(browser, panel, MARKUP)
        wait_text(browser, ".caption", "Pages 0–511 of 512")
        assert browser.execute_script(COUNT_OWNERS) == 2
        find(browser, "[title='Zoom in']").click()
        wait_text(browser, ".caption", "Pages 224–287")
        wait_text(browser, "#bouncing", "totals[node.rank] += 1", lambda: cluster.all(programs.bounce))

        find(browser, "#administer").click()
        find(browser, "#secret").send_keys(cluster._secret + "\n")
        wait_text(browser, "#result", "node 0 is now the home of 512")
        assert browser.find_elements("id", "injected") == []

        kill_node(cluster, 1)
        wait_text(browser, "#notice", "Lost node 1")
        kill_node(cluster, 0)
        wait_text(browser, "#notice", "The job has ended")
    wait_text(browser, "#state", "disconnected")


def test_the_links_of_the_page_carry_the_token(browser):
    with Cluster(1) as cluster, dashboard(cluster.managers[0].socket) as site:
        browser.get(site.url)
        wait_text(browser, "#state", "running")
        assert find(browser, "header a").get_attribute("href").endswith(f"/api/cluster?token={site.token}")


def test_it_points_at_a_late_rank_and_not_at_harmless_pages(browser):
    with Cluster(2) as cluster, dashboard(cluster.managers[0].socket, 0.3) as site:
        browser.get(site.url)
        for selector, text in (
            (".finding h3", "Late rank"),
            (".finding .explanation", "rank 1"),
            ("#bouncing details:not([open])", "Harmless"),
            ("#ranks", socket.gethostname()),
            ("#ranks", "Step"),
            ("#lines", "node.barrier()"),
        ):
            wait_text(browser, selector, text, lambda: cluster.all(programs.step_with_a_late_rank, 1))
        assert find(browser, ".map").size["height"] < 30
        assert "Companies" not in find(browser, "main").text


@pytest.mark.skipif("DASHBOARD_LARGE" not in os.environ, reason="run it with `make dashboard`")
def test_ten_nodes_and_ten_million_pages(browser):
    with Cluster(10, replicas=1) as cluster, dashboard(cluster.managers[9].socket, 1) as site:
        cluster.all(programs.own_untouched_block, "huge", 10_000_000)
        browser.get(site.url)
        wait_text(browser, ".caption", "Pages 0–9,999,999")
        assert browser.execute_script(COUNT_OWNERS) == 10
        for count in (2048, 10_000_000):
            paths = (f"/api/map?region=1&cells=2048&count={count}&page={page}" for page in range(21))
            seconds = statistics.median(programs.timed(site.get, path)[1] for path in paths)
            print(f"\na map of {count} pages takes {seconds * 1000:.1f} ms")
        for _ in range(5):
            find(browser, "[title='Zoom in']").click()
        wait_text(browser, ".caption", "each cell is one page")
        assert browser.execute_script(COUNT_OWNERS) == 2
        wait_text(browser, "#bouncing", "totals[node.rank] += 1", lambda: cluster.all(programs.bounce))
        kill_node(cluster, 9)
        wait_text(browser, "#events", "company 9 is now led by node")
        wait_text(browser, "#totals", "9 of 10")
        assert site.owners("huge", "cells=10") == [*range(9), -2]
