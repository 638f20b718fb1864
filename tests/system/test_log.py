"""DSM_LOG: levels, files, and what managers and launchers say."""

from __future__ import annotations

import logging
import os
import re
import signal
import subprocess
import sys

import pytest

import dsm
from dsm.base.settings import Settings
from dsm.errors import UsageError
from dsm.manager.core import Core
from dsm.manager.manager import Manager
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.incoming import IncomingPages
from dsm.protocol.coherence.messages import Send
from dsm.protocol.wire.header import Family
from dsm.system import log
from dsm.testing import Cluster
from helpers.waiting import wait_until


@pytest.fixture(autouse=True)
def _as_it_was():
    """Undo what a test configures in this process."""
    handlers, level, propagate = log.logger.handlers[:], log.logger.level, log.logger.propagate
    yield
    for handler in log.logger.handlers[:]:
        if handler not in handlers:
            log.logger.removeHandler(handler)
            handler.close()
    log.logger.handlers[:] = handlers
    log.logger.setLevel(level)
    log.logger.propagate = propagate
    log.identify("")


@pytest.fixture
def lines():
    """Lines that the log would write to standard error."""
    written = []
    log.configure({"DSM_LOG": ""})
    log.redirect(written.append)
    return written


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("", (logging.WARNING, "")),
        ("warning", (logging.WARNING, "")),
        ("Debug", (logging.DEBUG, "")),
        ("info:/tmp/a:b", (logging.INFO, "/tmp/a:b")),
        ("error:/tmp/{pid}.log", (logging.ERROR, "/tmp/{pid}.log")),
    ],
)
def test_valid_values_of_dsm_log(text, options):
    assert Settings({"DSM_LOG": text}).log_options == options


@pytest.mark.parametrize(
    "text", ["loud", "10", ":/tmp/x", "info:", "info:relative", "info:/tmp/{node}", "info:/{"]
)
def test_invalid_values_of_dsm_log(text):
    with pytest.raises(UsageError, match=re.escape(repr(text))):
        _ = Settings({"DSM_LOG": text}).log_options


def test_without_the_variable_warnings_are_brief(lines):
    log.identify("node 3")
    log.logger.info("not this")
    log.logger.warning("%d things", 5)
    assert lines == ["dsm: node 3: 5 things\n"]


def test_a_file_is_appended_to_and_named_by_the_process(tmp_path):
    log.configure({"DSM_LOG": f"info:{tmp_path}/{{pid}}.log"})
    log.logger.info("first")
    log.configure({"DSM_LOG": f"info:{tmp_path}/{{pid}}.log"})
    log.identify("node 1")
    log.logger.debug("not this")
    log.logger.warning("second\nwith \ud800 in it")
    text = (tmp_path / f"{os.getpid()}.log").read_text()
    wrong = r"with \\ud800 in it"
    stamp = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}"
    pid = os.getpid()
    assert re.fullmatch(
        rf"{stamp} info     {pid} dsm: first\n{stamp} warning  {pid} dsm: node 1: second\n{wrong}\n",
        text,
    )
    assert (tmp_path / f"{pid}.log").stat().st_mode & 0o777 == 0o600


def test_a_log_file_that_cannot_be_written_is_an_error(tmp_path):
    with pytest.raises(UsageError, match=r"cannot write the log /.*/no/log: No such file"):
        log.configure({"DSM_LOG": f"info:{tmp_path}/no/log"})


def test_a_full_disk_does_not_stop_the_writer():
    log.configure({"DSM_LOG": "info:/dev/full"})
    log.logger.warning("lost")


def test_a_wrong_value_is_refused_at_the_start(tmp_path, monkeypatch):
    script = tmp_path / "program.py"
    script.write_text("")
    environment = {**os.environ, "DSM_LOG": "loud", "DSM_SECRET": "s" * 20}
    for words in (
        ["dsm", "run", str(script)],
        ["dsm", "node", "--listen", "127.0.0.1:0"],
        ["dsm.manager"],
    ):
        command = [sys.executable, "-m", *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        assert (done.returncode, "DSM_LOG is 'loud'; it must be one of debug" in done.stderr) == (2, True)
    monkeypatch.setenv("DSM_LOG", "loud")
    with pytest.raises(UsageError, match="DSM_LOG is 'loud'"):
        dsm.attach()


def _region(node):
    node.array("squares", 4096, "f8")[node.rank :: node.size] = node.rank
    node.barrier()
    if node.rank == 0:
        node.destroy("squares")


def test_managers_log_what_happens(tmp_path, monkeypatch):
    path = tmp_path / "log"
    monkeypatch.setenv("DSM_LOG", f"info:{path}")
    with Cluster(3) as cluster:
        monkeypatch.delenv("DSM_LOG")
        cluster.all(_region)
        cluster.managers[1].process.send_signal(signal.SIGKILL)
        wait_until(lambda: "node 1 is lost: " in path.read_text())
        cluster.workers[2].kill()
        wait_until(lambda: "node 2: worker 0 (rank 2, process " in path.read_text())
    text = path.read_text()
    for expected in (
        "node 0: serves @dsm-",
        "node 0: node 1 joined from 127.0.0.1:",
        "node 1: joined: nodes [2]",
        "node 0: region 1 (squares): 32768 bytes",
        "node 2: region 1 was destroyed",
        "node 0: ended",
    ):
        assert expected in text
    assert " debug " not in text


def _touch(node):
    array = node.array("grid", 4096, "f8")
    if node.rank == 0:
        array[:] = 1
    node.barrier()
    return float(array.sum())


def test_transactions_are_in_the_log_when_it_is_detailed(tmp_path, monkeypatch):
    path = tmp_path / "log"
    monkeypatch.setenv("DSM_LOG", f"debug:{path}")
    with Cluster(2) as cluster:
        assert cluster.all(_touch) == [4096, 4096]
    text = path.read_text()
    for expected in (
        "node 1: worker 0: reads page 0 of region 1",
        "to node 0: GET region 1",
        "received: DATA region 1",
    ):
        assert expected in text


@pytest.mark.parametrize("level", ["info", "debug"])
def test_without_a_detailed_log_faults_have_no_overhead(level):
    log.configure({"DSM_LOG": level})
    log.redirect(lambda line: None)
    manager = Manager(Core(Settings({}), "@dsm-" + os.urandom(8).hex()))
    pages, inbox = manager.pages, manager.core.inbox
    on_the_way = [pages.fault, inbox.families[Family.COHERENCE], inbox.pages, pages._effects[Send]]
    plain = [*vars(PageDriver).values(), *vars(IncomingPages).values()]
    traced = [function.__func__ not in plain for function in on_the_way]
    assert traced == [level == "debug"] * 4
    manager.core.sessions.close()
    manager.role.coordinator.close()
    manager.core.control_block.close()
    manager.core.loop.close()
    for fd in (manager.core.node_fd, manager.core.doorbell_fd):
        os.close(fd)


INTERNAL = """
import sys
from dsm.protocol.coherence.messages import Kind, Message
from dsm.manager import __main__, manager
from dsm.base.types import RegionInfo, RegionOptions

def run(self):
    engine = self.pages.engine
    engine.add_region(RegionInfo(1, RegionOptions(1 << 16, "grid", home=0), 0, (0, 1)))
    engine.message(Message(Kind.AHEAD, 1, 2, 1, 8, 5), 0)
    engine.message(Message(Kind.CONFIRM, 1, 3, 1, 7, 5), 0)

manager.Manager.run = run
sys.exit(__main__.main([]))
"""


@pytest.mark.parametrize("into_file", [False, True])
def test_an_internal_error_is_logged_with_its_history(tmp_path, into_file):
    path = tmp_path / "log"
    environment = {**os.environ, "DSM_LOG": f"warning:{path}" if into_file else ""}
    done = subprocess.run(
        [sys.executable, "-c", INTERNAL], env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    if into_file:
        assert "internal error, this node shuts down: CONFIRM for pages 3+1: no such" in done.stderr
    told = path.read_text() if into_file else done.stderr
    for expected in (
        "internal error, this node shuts down: CONFIRM for pages 3+1: no such transaction",
        "node 0, region 1: page 3 is INVALID here",
        "  CONFIRM 3+1 request 7 of node 5 0x0",
        "most recent messages to this node",
        "region 1  AHEAD 2+1 request 8 of node 5",
        "Traceback (most recent call last):",
        "`dsm report`",
    ):
        assert expected in told


def test_a_flood_of_warnings_is_counted_and_hides_no_others():
    timers, lines = [], []

    def time_passes():
        due = timers[:]
        timers.clear()
        for callback in due:
            callback()

    limited = log.LimitedLog(lines.append, lambda seconds, callback: timers.append(callback))
    for number in range(1000):
        limited.warn("refusals", f"refused {number}")
    assert lines == [f"refused {number}" for number in range(log.FIRST_LINES)]
    limited.warn("others", "another kind has a limit of its own")
    assert lines.pop() == "another kind has a limit of its own"
    time_passes()
    counted = 1000 - log.FIRST_LINES
    assert lines.pop() == f"refusals: {counted} more in {log.GATHER_S:g} s; the latest: refused 999"
    limited.warn("refusals", "again")
    assert len(lines) == log.FIRST_LINES, "the flood may continue"
    time_passes()
    time_passes()
    assert not timers, "nothing runs when nothing happens"
    limited.warn("refusals", "after a pause")
    assert lines[-1] == "after a pause"
