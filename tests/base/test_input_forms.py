"""Variables, files and arguments accept values as people type them."""

import argparse
import importlib
import os
import subprocess
import sys
from datetime import timedelta

import numpy as np
import pytest

import dsm
from dsm.base.arguments import check_timeout
from dsm.base.settings import CLUSTER, JOB, VARIABLES, Settings
from dsm.base.units import bytes_of, milliseconds_of
from dsm.cli import VERBS
from dsm.cli.arguments import CommandParser, duration
from dsm.cli.doctor.command import variables
from dsm.client.connection import checked_timeout
from dsm.errors import UsageError
from dsm.launch.hosts.host_list import parse_hosts, read_hostfile
from dsm.services.protocol.heaps.properties import heap_options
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
    local = ["HOME", "DSM_SECRET", "DSM_SECRET_FILE", "DSM_LEASE_TOKEN"]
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


def parser_of(verb):
    module, _, name = VERBS[verb][0].partition(":")
    target = importlib.import_module(module)
    if not name and not hasattr(target, "add_arguments"):
        return target._parser() if hasattr(target, "_parser") else CommandParser()
    parser = CommandParser()
    (getattr(target, name) if name else target).add_arguments(parser)
    return parser


@pytest.mark.parametrize("verb", VERBS)
def test_every_switch_of_every_verb_takes_a_word(verb):
    actions = parser_of(verb)._actions
    required = ["--listen=alpha:1"] * (verb == "node")
    required += ["1" for each in actions if not each.option_strings and each.nargs is None]
    for switch in actions:
        if switch.nargs == 0 and switch.default != argparse.SUPPRESS and switch.option_strings != ["-m"]:
            flag = switch.option_strings[0]
            values = [
                getattr(parser_of(verb).parse([flag + word, *required]), switch.dest)
                for word in ("", "=1", "=True", "=OFF", "=no")
            ]
            assert values in ([True] * 3 + [False] * 2, ["on"] * 3 + ["off"] * 2), flag


@pytest.mark.parametrize(
    ("line", "tls", "program"),
    [
        ("--tls job.py", "on", "job.py"),
        ("--tls no job.py", "on", "no job.py"),  # a file has this name
        ("--tls off -n 2 --resume Yes job.py", "off", "job.py"),
        ("--tls -m off", "on", "off"),
        ("--tls --tls=0 job.py --tls=maybe --tls on", "off", "job.py --tls=maybe --tls on"),
    ],
)
def test_a_switch_leaves_the_program_and_its_arguments_alone(tmp_path, monkeypatch, line, tls, program):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "no").touch()
    options = parser_of("run").parse(line.split())
    assert (options.tls, options.program) == (tls, program.split())


def test_a_word_follows_a_blank_only_if_it_cannot_be_an_operand():
    assert parser_of("serve").parse(["--json", "off", "--tls", "on"]).json is False
    assert parser_of("lease").parse(["--json", "1", "60"]).size == "1"


@pytest.mark.parametrize("word", ["maybe", ""])
def test_a_switch_refuses_other_words(capsys, word):
    with pytest.raises(SystemExit):
        parser_of("run").parse([f"--tls={word}", "job.py"])
    assert f"--tls is {word!r}; it must be on or off" in capsys.readouterr().err


def test_flags_override_their_variables_in_any_spelling(tmp_path):
    (tmp_path / "job.py").write_text("import os; print(os.environ['DSM_TLS'], os.environ['DSM_RESUME'])")
    flags = "--tls=Off --resume=no --on-failure Continue --prefix=ON --metadata Embedded"
    command = [sys.executable, "-m", "dsm", "run", *flags.split(), str(tmp_path / "job.py")]
    environment = os.environ | {"DSM_TLS": "on", "DSM_RESUME": "force", "DSM_NODE": ""}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert (done.stdout, done.stderr) == ("[0] off off\n", "")


def test_variables_accept_choices_in_any_spelling():
    typed = {"DSM_METADATA": "ETCD://Alpha:1", "DSM_RENDEZVOUS": "Launcher", "DSM_CONSISTENCY": "Release "}
    found = Settings(typed)
    assert (found.metadata, found.rendezvous, found.consistency) == ("etcd://Alpha:1", "launcher", "release")


def use_choices_in_any_spelling(node, path):
    typed = {"consistency": "Release", "home": "First_Touch "}
    node.array("array", (2, 2), order="f", **typed)
    node.from_array("copy", np.ones((2, 2)), align="Rows", **typed)
    node.share("object", [np.ones(2)], **typed)
    node.load(path, "file", **typed)
    node.region("region", 8, **typed)
    for name in ("array", "copy", "object", "file", "region"):
        options = node.region(name).options
        assert (options.consistency, options.home) == ("release", "first-touch")
    assert node.open("array").flags.f_contiguous
    assert node.region("region").array((2, 2), "u1", order="f").flags.f_contiguous
    assert len(node.page_table(node.open("array"), nodes="Here")) == 1
    assert node.allreduce(2, "MAX") == 2
    node.heap("heap", kind="Eager").alloc(8, zero="off", manager="Direct").free()
    with pytest.raises(UsageError, match="consistency is 'Relaxed'"):
        node.array(None, 1, consistency="Relaxed")


def test_arguments_accept_choices_in_any_spelling(tmp_path):
    np.save(tmp_path / "a.npy", np.ones(2))
    with Cluster(nodes=1) as cluster:
        cluster.all(use_choices_in_any_spelling, tmp_path / "a.npy")
