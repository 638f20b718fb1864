"""The dashboard and the report in Chromium, for serial scripts, old figures and narrow windows."""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time

import pytest

from dsm.testing import Cluster
from helpers import dashboards as programs
from helpers.browsers import checked_browser, find, wait_text
from helpers.dashboards import dashboard

pytest.importorskip("aiohttp")
pytest.importorskip("prometheus_client")

NAME = "a_script_with_a_rather_long_name_for_a_narrow_window.py"
#: It runs the phase that the file ``phase`` names.
SCRIPT = """import os, pathlib, time, dsm
import dsm.numpy as np
node = dsm.start(workers=2, nodes=2)
lock, field = node.lock(), np.ones(2**20)
phase = lambda: pathlib.Path("phase").read_text()
def body(rows):
    while node.allreduce(phase() == "parallel"): time.sleep(0.05)
print(node._attachment.place.address, flush=True)
while phase() != "end":
    time.sleep(0.2)
    if phase() == "parallel": node.parallel_for(2, body)
    if phase() == "reuse": field = None; field = np.ones(2**20)
    if phase() == "fail": raise ValueError
"""
HALF_SERIAL = """import time, dsm
node = dsm.start(workers=3, nodes=2, profile="out")
for _ in range(4):
    node.parallel_for(3, lambda rows: time.sleep(0.6))
    time.sleep(0.6)
"""
FITS = "return document.documentElement.scrollWidth <= innerWidth"
#: Whether the number of each source line lies inside its box and the window.
NUMBERS_ARE_VISIBLE = """
    const numbers = [...document.querySelectorAll(".place .line")];
    const right = (it) => it.getBoundingClientRect().right;
    const limit = (it) => Math.min(innerWidth, right(it.closest(".source, section"))) + 1;
    return numbers.length && numbers.every((it) => right(it) <= limit(it));
"""
SELECT = "getSelection().selectAllChildren(document.querySelector(arguments[0]))"


@pytest.fixture(scope="module", params=[390, 1280])
def browser(tmp_path_factory, request):
    with checked_browser(tmp_path_factory.mktemp("chromium")) as browser:
        size = {"width": request.param, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        yield browser


@pytest.fixture
def job(tmp_path, browser):
    """Watch the script.  `job.enter` changes its phase."""

    def enter(phase):
        (tmp_path / "next").write_text(phase)
        (tmp_path / "next").replace(tmp_path / "phase")

    (tmp_path / NAME).write_text(SCRIPT)
    enter("serial")
    with subprocess.Popen([sys.executable, NAME], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            process.enter, process.address = enter, process.stdout.readline().strip()
            with dashboard(process.address, 0.3) as process.site:
                browser.get(process.site.url)
                wait_text(browser, "#state", "running")
                yield process
        finally:
            enter("end")


def text(browser, selector):
    return browser.execute_script("return document.querySelector(arguments[0]).innerText", selector)


def is_stale(browser):
    return "stale" in find(browser, "body").get_attribute("class")


def test_the_dashboard_follows_a_serial_script(browser, job):
    wait_text(browser, "#position", f"serial line {NAME}:10")
    wait_text(browser, ".finding h3", "Serial part")
    wait_text(browser, ".finding .source", "time.sleep(0.2)")
    wait_text(browser, "#maps", f"array from {NAME}:4")
    job.site.wait(
        lambda view: any(
            wait["since_s"] > 2 for it in view["peers"] for each in it["workers"] for wait in each["waits"]
        )
    )
    assert job.site.get("/api/cluster")["diagnosis"] == [] and text(browser, "#notice") == ""
    assert "dsm." not in text(browser, "#locks") and f"from {NAME}:4" in text(browser, "#locks")
    assert NAME in text(browser, "#identity") and NAME in browser.title
    assert browser.execute_script(FITS) and browser.execute_script(NUMBERS_ARE_VISIBLE)
    job.enter("reuse")
    wait_text(browser, "#maps", f"array from {NAME}:12")
    job.enter("parallel")
    wait_text(browser, "#position", f"parallel call at {NAME}:")
    find(browser, "#filter").send_keys("no such array")
    wait_text(browser, "#maps-note", "No array matches.")


def test_status_calls_an_idle_rank_idle(job):
    job.site.wait(
        lambda view: any(
            wait["since_s"] > 2 for it in view["peers"] for each in it["workers"] for wait in each["waits"]
        )
    )
    command = [sys.executable, "-m", "dsm", "status", job.address]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert all(
        it in output
        for it in ("nothing is stuck", "the next parallel call", f"serial line {NAME}:", f"({NAME}:4)")
    )
    assert "dsm.job" not in output and "dsm.group" not in output


@pytest.mark.parametrize(
    ("how", "state", "outcome"),
    [
        ("end", "ended", "No rank was killed"),
        ("fail", "failed", "Rank 0 was the first"),
        ("kill", "failed", "Node 1 was killed"),
    ],
)
def test_the_end_is_explained_and_pause_keeps_it(browser, job, how, state, outcome):
    browser.execute_script(SELECT, "#totals")
    if how == "kill":
        os.kill(job.site.get("/api/peers")[1]["pid"], signal.SIGKILL)
    job.enter("end" if how == "kill" else how)
    wait_text(browser, "#notice", outcome)
    find(browser, "#pause").click()
    assert (text(browser, "#state"), is_stale(browser)) == (state, True) and outcome in text(
        browser, "#notice"
    )
    assert "0 of" in text(browser, "#totals")


def test_selected_and_paused_figures_look_old(browser, job):
    browser.execute_script(SELECT, "#peers")
    programs.wait_value(lambda: browser.find_elements("css selector", "#peers.held"), 60)
    note = "return getComputedStyle(document.querySelector('#peers'), '::before').content"
    assert "Not updated" in browser.execute_script(note)
    browser.execute_script("getSelection().empty()")
    programs.wait_value(lambda: not browser.find_elements("css selector", ".held"), 60)
    find(browser, "#pause").click()
    assert is_stale(browser) and "paused" in text(browser, "#notice")


@contextlib.contextmanager
def tunnel(port):
    """Provide a port that forwards to another one, and an event without which no byte passes."""
    flowing, done, peers = threading.Event(), threading.Event(), {}

    def forward():
        while not done.is_set():
            for sock in select.select([listener, *peers], [], [], 0.05)[0] if flowing.wait(0.05) else ():
                if sock is listener:
                    near, far = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                    peers.update({near: far, far: near})
                elif sock in peers:
                    with contextlib.suppress(OSError):
                        if data := sock.recv(65536):
                            peers[sock].sendall(data)
                            continue
                    for each in sock, peers[sock]:
                        peers.pop(each).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        flowing.set()
        (thread := threading.Thread(target=forward)).start()
        try:
            yield listener.getsockname()[1], flowing
        finally:
            done.set()
            thread.join()
            for sock in peers:
                sock.close()


def test_a_stalled_tunnel_shows_before_the_request_times_out(browser, job):
    port = job.site.url.split("/")[2].rpartition(":")[2]
    with tunnel(int(port)) as (near, flowing):
        browser.get(job.site.url.replace(f":{port}/", f":{near}/"))
        wait_text(browser, "#state", "running")
        flowing.clear()
        began = time.monotonic()
        wait_text(browser, "#state", "stalled")
        assert is_stale(browser) and time.monotonic() - began < 15
        flowing.set()
        wait_text(browser, "#state", "running")


def test_unknown_rates_are_no_zeros(browser):
    with Cluster(1) as cluster, dashboard(cluster.managers[0].socket, 600) as site:
        browser.get(site.url)
        wait_text(browser, "#totals", "Traffic per second\n–")
        assert "Faults per second\n–" in text(browser, "#totals")


def test_updates_keep_the_focus_and_the_columns_apart(browser):
    overlaps = """
        const right = (it) => it.getBoundingClientRect().right;
        const chips = [...document.querySelectorAll("#locks .chip")];
        return chips.filter((it) => right(it) > right(it.closest("td")) + 1).length;
    """
    with Cluster(2) as cluster, dashboard(cluster.managers[0].socket, 0.3) as site:
        cluster.workers[0].call(programs.take_lock, "a lock")
        browser.get(site.url)
        wait_text(browser, "#bouncing", "Pages requested/s", lambda: cluster.all(programs.bounce))
        assert "Faults" not in find(browser, "#bouncing").get_attribute("textContent")
        browser.execute_script(
            "(window.before = document.querySelector('#bouncing :is(summary, button)')).focus()"
        )
        programs.wait_value(lambda: not browser.execute_script("return before.isConnected"), 60)
        assert browser.execute_script(
            "return document.querySelector('#bouncing').contains(document.activeElement)"
        )
        waiter = cluster.workers[1].start(programs.take_lock, "a lock")
        wait_text(browser, "#locks", "rank 1 (")
        assert browser.execute_script(overlaps) == 0 and browser.execute_script(FITS)
        cluster.workers[0].call(programs.release_lock, "a lock")
        waiter.result()


RANKS = """import pathlib, time, dsm
node = dsm.attach()
node.barrier()
if node.rank == 0:
    print(node._attachment.place.address, flush=True)
    while not pathlib.Path("end").exists(): time.sleep(0.05)
"""


def test_a_clean_exit_leaves_no_broken_barrier(browser, tmp_path):
    (tmp_path / "ranks.py").write_text(RANKS)
    command = [sys.executable, "-m", "dsm", "run", "-n", "2", "ranks.py"]
    with (
        subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as job,
        dashboard(job.stdout.readline().strip(), 0.3) as site,
    ):
        try:
            browser.get(site.url)
            wait_text(browser, "#locks", "broken")  # rank 1 has exited
        finally:
            (tmp_path / "end").touch()
        wait_text(browser, "#state", "ended")
        assert "broken" not in text(browser, "#locks") and "ranks.py" in text(browser, "#identity")


@pytest.fixture(scope="module")
def half_serial(tmp_path_factory):
    folder = tmp_path_factory.mktemp("profile")
    (folder / NAME).write_text(HALF_SERIAL)
    done = subprocess.run(
        [sys.executable, NAME], cwd=folder, capture_output=True, text=True, check=True, timeout=100
    )
    return folder / "out", done.stderr


def test_the_profile_of_a_half_serial_script_names_the_serial_line(half_serial):
    summary = json.loads((half_serial[0] / "summary.json").read_text())
    first = summary["findings"][0]
    assert (first["cause"], first["line"], summary["program"]) == ("serial part", 5, NAME)
    assert abs(first["share"] - 0.5) < 0.1 and abs(summary["serial_share"] - 0.5) < 0.1
    assert "of the script's time was serial" in half_serial[1] and "frozen" not in json.dumps(
        summary["findings"]
    )


def test_the_report_fits_the_window_and_shows_line_numbers(browser, half_serial):
    browser.get((half_serial[0] / "report.html").as_uri())
    assert text(browser, ".finding .line") == ":5" and NAME in text(browser, "#identity")
    assert browser.execute_script(FITS) and browser.execute_script(NUMBERS_ARE_VISIBLE)
