"""`dsm doctor`: its findings, the commands that it suggests, and its exit status."""

from __future__ import annotations

import builtins
import itertools
import json
import os
import resource
import socket
import subprocess
import sys

import pytest

from dsm.base import limits
from dsm.cli.doctor import command as doctor
from dsm.cli.doctor import machine
from dsm.cli.doctor.command import command_in
from dsm.cli.doctor.machine import BAD, NOTE, OK
from dsm.system.capacity import Capacity
from dsm.system.processes import proc


def _dsm(*words, **environment):
    return subprocess.run(
        [sys.executable, "-m", "dsm", "doctor", *words],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, **environment},
    )


def _values(done):
    output = json.loads(done.stdout)
    return output["usable"], {(f["check"], f["verdict"]): f for f in output["findings"]}


def test_all_checks_run_and_are_printed_as_json():
    done = _dsm("--json")
    usable, found = _values(done)
    assert (done.returncode, usable) == (0, True), done.stdout
    checks = {check for check, _ in found}
    assert checks >= {
        "kernel", "processors", "pager", "compiler", "clock", "maps", "files", "addresses", "memory", "ports",
        "secret", "log", "trial",
    }  # fmt: skip
    assert not any(verdict == BAD for _, verdict in found)


def test_wrong_settings_are_named_with_a_fix(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("s" * 40)
    secret.chmod(0o644)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        done = _dsm(
            "--json", "--listen", f"127.0.0.1:{port}",
            DSM_LOG="loud", DSM_PAGE_TIMEOUT="soon", DSM_SECRET_FILE=str(secret), DSM_NODE="@dsm-unknown",
        )  # fmt: skip
    usable, found = _values(done)
    assert (done.returncode, usable) == (1, False)
    assert found["log", BAD]["mend"] == "unset DSM_LOG"
    assert found["timeout", BAD]["mend"] == "unset DSM_PAGE_TIMEOUT"
    assert found["secret", BAD]["mend"] == f"chmod 600 {secret}"
    assert found["node", NOTE]["mend"] == "unset DSM_NODE"
    assert found["ports", BAD]["mend"].startswith(f"ss -ltnp 'sport = :{port}'")
    assert ("trial", OK) in found  # the trial does without the wrong settings


def test_a_fix_is_printed_below_its_finding(tmp_path):
    done = _dsm(DSM_LOG=f"info:{tmp_path}/no/log")
    assert done.returncode == 1
    lines = done.stdout.splitlines()
    at = lines.index(f" BAD  log        DSM_LOG: cannot write in {tmp_path}/no")
    assert lines[at + 1].split() == ["fix:", "mkdir", "-p", f"{tmp_path}/no"]


@pytest.mark.parametrize(
    ("listen", "text", "mend"),
    [
        ("127.0.0.1:0", "nodes can listen on", ""),
        ("[::1]:0", None, ""),
        ("nonsense", "is not HOST:PORT", ""),
        ("127.0.0.1:70000", "is not HOST:PORT", ""),
        ("192.0.2.1:7000", "cannot listen on", "ip -brief address"),
        ("no.such.name.invalid:7000", "cannot resolve", "getent hosts no.such.name.invalid"),
    ],
)
def test_addresses_to_listen_on(listen, text, mend):
    found = list(doctor.ports(listen))[-1]
    assert text is None or text in found.text
    assert found.fix.startswith(mend)
    assert (found.verdict == OK) == (text == "nodes can listen on") or text is None


def test_a_secret_in_the_environment_is_noted(monkeypatch):
    monkeypatch.setenv("DSM_SECRET", "s" * 40)
    [found] = doctor.findings("secret", doctor.secret)
    assert found.verdict == NOTE and "s" * 40 not in found.text + found.fix
    monkeypatch.setenv("DSM_SECRET", "short")
    [found] = doctor.findings("secret", doctor.secret)
    assert found.verdict == BAD and found.fix.startswith("python3 -c")


@pytest.mark.parametrize(
    ("most", "verdict"), [(1 << 20, OK), (resource.RLIM_INFINITY, OK), (500, NOTE), (40, BAD)]
)
def test_the_limit_of_descriptors(monkeypatch, most, verdict):
    values = {resource.RLIMIT_NOFILE: (40, most), resource.RLIMIT_FSIZE: (1 << 20, 1 << 20)}
    monkeypatch.setattr(resource, "getrlimit", values.__getitem__)
    files, size = machine.files()
    assert (files.verdict, files.fix) == (verdict, "" if verdict == OK else "ulimit -n 65536")
    assert (size.verdict, size.fix) == (NOTE, "ulimit -f unlimited")


@pytest.mark.parametrize(("count", "verdict"), [("65530", NOTE), ("1048576", OK), ("", NOTE)])
def test_the_limit_of_memory_maps(monkeypatch, count, verdict):
    monkeypatch.setattr(machine, "read", lambda path: count)
    [found] = machine.memory_maps()
    assert found.verdict == verdict
    assert found.fix == ("sudo sysctl -w vm.max_map_count=1048576" if count == "65530" else "")


def test_limits_of_memory(monkeypatch):
    files = {
        "/proc/meminfo": "MemAvailable:  1024 kB\nCommitLimit: 4096 kB\nCommitted_AS: 1024 kB",
        "/proc/sys/vm/overcommit_memory": "2",
        "/sys/kernel/mm/transparent_hugepage/shmem_enabled": "[always] within_size never",
    }
    monkeypatch.setattr(machine, "read", lambda path: files.get(path, ""))
    monkeypatch.setattr(machine, "find_capacity", lambda: Capacity(512 << 20, "/job"))
    little, strict, group, huge = machine.memory()
    assert {found.verdict for found in (little, strict, group, huge)} == {NOTE}
    assert "1 MiB free" in little.text and "3 MiB more" in strict.text and "512 MiB" in group.text
    assert strict.fix == "sudo sysctl -w vm.overcommit_memory=0"
    assert huge.fix.startswith("echo never")


def test_memory_in_the_range_of_addresses_is_named(monkeypatch):
    address = limits.ADDRESS_LOW + (5 << 30)
    mapped = [(1 << 22, 1 << 23, "/usr/bin/python"), (address, address + 4096, ""), (1 << 47, 1 << 48, "")]
    monkeypatch.setattr(proc, "mappings", lambda: iter(mapped))
    [taken] = [finding for finding in machine.addresses() if finding.verdict == BAD]
    assert f"unnamed memory at {address:#x} to {address + 4096:#x}" in taken.text
    low = int(taken.fix.removeprefix("export DSM_ADDRESS_LOW="), 16)
    assert low == address + limits.ADDRESS_ALIGNMENT


def test_a_limit_of_address_space_is_noted(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda which: (1 << 30, 1 << 30))
    noted, *_ = machine.addresses()
    assert (noted.verdict, noted.fix) == (NOTE, "ulimit -v unlimited")


def test_a_shim_that_is_not_built_is_bad(monkeypatch):
    original = builtins.__import__

    def refuse(name, globals=None, locals=None, fromlist=(), level=0):
        if name == "dsm" and "_native" in (fromlist or ()):
            raise ImportError("no shim")
        return original(name, globals, locals, fromlist, level)

    monkeypatch.setattr(builtins, "__import__", refuse)
    [found] = machine.pager()
    assert found.verdict == BAD and found.fix.startswith("pip install")


def test_a_missing_compiler_is_only_noted(monkeypatch):
    monkeypatch.setattr(machine.shutil, "which", lambda name: None)
    found = list(machine.compiler())
    assert found[0].verdict == NOTE and found[0].fix == "sudo apt install gcc"


def test_slow_clocks_and_clocks_that_go_backwards(monkeypatch):
    def ticking(step):
        ticks = itertools.count(0, step)
        monkeypatch.setattr(machine.time, "monotonic_ns", lambda: next(ticks))
        return list(machine.clock())

    monkeypatch.setattr(machine, "read", lambda path: "hpet" if "current" in path else "tsc hpet")
    assert [found.verdict for found in ticking(50)] == [OK]
    [slow] = ticking(5000)
    assert slow.verdict == NOTE and slow.fix.startswith("echo tsc | sudo tee")
    [backwards] = ticking(-1)
    assert backwards.verdict == BAD


def test_a_setting_that_dsm_refuses_is_a_finding(monkeypatch):
    monkeypatch.setenv("DSM_ADDRESS_LOW", "1")
    monkeypatch.setattr(doctor, "_trial", lambda: iter(()))
    found = [finding for name, finding in doctor.examine() if name == "addresses"]
    assert [finding.verdict for finding in found] == [BAD] and "DSM_ADDRESS_LOW" in found[0].text


def test_the_command_in_an_error_message():
    assert command_in("do `a b` or `c`") == "c" and command_in("nothing") == ""
