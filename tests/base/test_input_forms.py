"""Variables, files and arguments accept values as people type them."""

import os
import subprocess
import sys
from datetime import timedelta

import numpy as np
import pytest

import dsm
from dsm.base.arguments import check_timeout
from dsm.base.heap_properties import heap_options
from dsm.base.settings import CLUSTER, JOB, VARIABLES, Settings
from dsm.base.units import bytes_of, milliseconds_of
from dsm.cli.arguments import duration
from dsm.cli.doctor.command import variables
from dsm.cli.launch.hosts.host_list import parse_hosts, read_hostfile
from dsm.client.connection import checked_timeout
from dsm.errors import UsageError
from dsm.system.secret import checked_secret, create_secret_file, read_secret
from dsm.testing import Cluster


@pytest.mark.parametrize("name", [name for name, row in VARIABLES.items() if "switch" in row.parse.__name__])
def test_all_switches_accept_the_same_words(name):
    words = ["1", "0", "ON", "off", "True", "False", "yes ", "No\r"]
    assert [VARIABLES[name].read({name: word}) for word in words] == [True, False] * 4


@pytest.mark.parametrize(
    "value",
    [
        5400,
        "5.4e3",
        "5400000ms",
        "90min",
        "1h30m",
        "1 H 30 min",
        "0.0625d",
        "01:30:00",
        "0-01:30:00",
        timedelta(hours=1.5),
    ],
)
def test_all_durations_accept_the_same_forms(value):
    assert check_timeout(value) == checked_timeout(value) == milliseconds_of(value) / 1000 == 5400
    assert Settings({"DSM_PAGE_TIMEOUT": str(value)}).page_timeout == duration(str(value)) == 5400


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        (bytes_of, "1,5G", "comma"),
        (check_timeout, "1,5s", "comma"),
        (check_timeout, "01:30", "hours or minutes"),
        (check_timeout, "1h30", "unit"),
        (parse_hosts, "alpha 4", "number of workers"),
    ],
)
def test_an_ambiguous_value_is_refused_with_the_cause(parse, text, cause):
    with pytest.raises(UsageError, match=f"ambiguous: .*{cause}"):
        parse(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_files_from_any_editor_are_read(tmp_path, monkeypatch, encoding):
    monkeypatch.setenv("HOME", str(tmp_path))
    create_secret_file(str(tmp_path / "secret"))
    for name, text in {"secret": "s" * 16, "toml": "[heap]\nkind = 'eager'", "hosts": "a\nb:2"}.items():
        (tmp_path / name).write_text(f"{text} \n", encoding, newline="\r\n")
    assert read_secret("~/secret") == b"s" * 16
    assert heap_options("h", {}, {"DSM_CONFIG": "~/toml"})[0].kind == "eager"
    assert parse_hosts(read_hostfile("~/hosts")) == {"a": None, "b": 2}


def test_a_binary_secret_is_not_decoded():
    secret = b"\xff\xfe" + bytes(range(200, 230))
    assert checked_secret(secret, "a file") == secret


def test_arguments_accept_text():
    with dsm.attach() as node:
        options = node.region(
            None, "1M", page_size="64K", consistency="bounded", max_staleness="250ms"
        ).options
        assert (options.nbytes, options.page_size, options.max_staleness_ns) == (
            1 << 20,
            1 << 16,
            250_000_000,
        )
        assert node.array(None, 3, page_size="64K").sum() == 0
        for timeout in ("1min", timedelta(minutes=1)):
            lock = node.lock("lock", timeout)
            with lock, node.rwlock("rw").read(timeout), node.semaphore("units", 1, timeout=timeout):
                node.barrier("barrier", 1, timeout=timeout)
            assert lock.acquire(timeout)
            lock.release()
        assert not node.event("event").wait("1ms")


def test_a_malformed_variable_does_not_affect_the_others():
    assert Settings({"DSM_MEMORY": "much", "DSM_HINTS": "no"}).hints is False


def test_secrets_and_placement_are_not_forwarded_too_far():
    local = ["HOME", "DSM_SECRET", "DSM_SECRET_FILE", "DSM_SECRET_PEM"]
    job, cluster = ["DSM_RANK", "DSM_TLS_KEY", "DSM_RESUME"], ["DSM_MEMORY", "DSM_OF_THE_PROGRAM"]
    found = Settings(dict.fromkeys(local + job + cluster, "1"))
    assert (list(found.forwarded(JOB)), list(found.forwarded(CLUSTER))) == (job + cluster, cluster)


@pytest.mark.parametrize("launcher", ["", "-m dsm run -n 2 --nodes 2 --timeout 2min"])
def test_a_job_warns_once_of_an_unknown_variable(tmp_path, launcher):
    (tmp_path / "job.py").write_text("import dsm; dsm.attach().barrier()")
    environment = os.environ | {"DSM_MEMROY": "1G", "DSM_TEST_ANYTHING": "1", "PYTHONWARNINGS": "error"}
    environment |= {"DSM_NODE": "", "DSM_NODE_SCOPE": "", "DSM_PRIVATE": "1"}  # a job of its own
    command = [sys.executable, *launcher.split(), str(tmp_path / "job.py")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=150, check=True)
    assert done.stderr == "dsm: warning: unknown variable DSM_MEMROY; the nearest known name is DSM_MEMORY\n"


def test_the_doctor_reports_unknown_and_malformed_variables(monkeypatch):
    monkeypatch.setenv("DSM_HINTS", "maybe")
    monkeypatch.setenv("DSM_MEMROY", "1G")
    assert [finding.fix for finding in variables()] == ["unset DSM_HINTS", "unset DSM_MEMROY"]


@pytest.mark.parametrize("unit", ["ns", "ms", "m"])
def test_a_numpy_duration_keeps_its_unit(unit):
    assert check_timeout(np.timedelta64(2, "m").astype(f"m8[{unit}]")) == 120


def use_switches_as_text(node):
    node.array("a", 1, writer=0)
    if node.rank == 1:
        node.prefetch(node.open("a"), write="off")
        for target in "a", node.open("a"):
            with pytest.raises(dsm.NotPermittedError):
                node.destroy(target, force="No")
    node.semaphore("s", 1, bounded="false").release()
    return [node.atomic("x", relaxed=word).relaxed for word in ("off", "on")]


def test_arguments_accept_switches_as_text():
    with Cluster(nodes=2) as cluster:
        assert cluster.all(use_switches_as_text) == [[False, True]] * 2
