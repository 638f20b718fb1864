"""`dsm run --hosts` with a real sshd.  The launcher runs on delta.  No test may leave a process behind."""

import fcntl
import os
import signal
import subprocess
import sys
import termios
from pathlib import Path

import pytest

import dsm
from dsm.system.processes import proc
from dsm.testing.network import ip
from helpers import engine_programs
from helpers.commands import CommandProcess
from helpers.hosts import assert_idle, engines_only, private_hosts
from helpers.sshd import ssh_server
from helpers.tls import Authority
from helpers.waiting import wait_until

PREAMBLE = "import os, signal, socket, subprocess, sys\nrank = int(os.environ['DSM_RANK'])\n"
WAIT = "subprocess.Popen(['sleep', '600']); print('up', rank, os.getpid()); signal.pause()"
SHARE = """
import dsm
node = dsm.attach()
a = node.array("a", (node.size, 512))
a[rank] = 1
node.barrier()
assert a.all()
"""


@pytest.fixture
def hosts(request):
    with private_hosts(4, **getattr(request, "param", {})) as hosts:
        yield hosts


@pytest.fixture
def run(hosts, tmp_path, tmp_path_factory):
    with ssh_server(hosts, tmp_path_factory.mktemp("sshd")) as (server, ssh):
        started = []

        def start(*words, on="alpha,beta", code=None, arguments=(), environment=None, **options):
            if code is not None:
                (tmp_path / "program.py").write_text(PREAMBLE + code)
                words = (*words, "program.py", *arguments)
            command = [*hosts.command(-1), sys.executable, "-m", "dsm", "run", "--hosts", on, *words]
            started.append(
                CommandProcess(command, tmp_path, {"DSM_SSH": ssh, **(environment or {})}, **options)
            )
            return started[-1]

        yield start
        for job in started:
            job.stop()
        assert_idle(hosts, {server})


def child(parent, word):
    return next(
        pid
        for pid in proc.processes()
        if proc.process_state(pid).parent == parent
        and word in Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    )


def processes_for_beta(job, size=2):
    job.wait_stdout("up ", size)
    rank = int(job.stdout.split("up 1 ")[1].split()[0])
    agent = proc.process_state(rank).parent
    return {
        "launcher": job.pid,
        "ssh": child(job.pid, "beta"),
        "agent": agent,
        "manager": child(agent, "dsm.manager"),
        "rank": rank,
    }


@pytest.mark.parametrize("each", [1, pytest.param(32, marks=engines_only)])
@pytest.mark.parametrize("hosts", [{"latency_s": 0.001, "loss": 0.01}], ids=["lossy"], indirect=True)
def test_the_three_programs(run, each):
    names, size = ["jacobi", "columns", "lose_worker"], 2 * each
    job = run("--workers", str(size), "--on-failure", "continue", engine_programs.__file__, *names)
    assert job.status() == 137, job.stderr
    lines = [
        f"{name} {rank}/{size} {('alpha', 'beta')[rank // each]}" for name in names for rank in range(size)
    ]
    assert sorted(job.stdout.splitlines()) == sorted(lines[:-1])
    assert f"rank {size - 1} (on beta) failed first, with signal 9" in job.stderr


def test_arguments_settings_and_the_directory_arrive_unchanged(run, tmp_path):
    words = ["two words", "$HOME; 'x' *", "", "\n\udcff"]
    code = (
        "print(ascii([sys.argv[1:], os.getcwd(), *map(os.getenv, ['DSM_MEMORY', 'A', 'B', 'DSM_SECRET'])]))"
    )
    job = run(
        "--memory", "64M", "-x", "A=$1", code=code, arguments=words, environment={"B": "b", "DSM_SECRET": "s"}
    )
    assert (job.status(), job.stderr) == (0, "")
    assert job.stdout.splitlines() == 2 * [ascii([words, str(tmp_path), "64M", "$1", None, None])]


@engines_only
@pytest.mark.parametrize("piped", [False, True])
def test_only_rank_0_reads_the_input(run, tmp_path, piped):
    data = os.urandom(3 << 20)
    (tmp_path / "input").write_bytes(data)
    with open(tmp_path / "input") as file:
        job = run(
            code="os.execvp('cat', ['cat'])", stdin=subprocess.PIPE if piped else file, stdout=subprocess.PIPE
        )
    assert job.process.communicate(data if piped else None)[0] == data


@engines_only
def test_ranks_follow_the_list_which_may_include_this_host(run):
    job = run(
        "-n", "4", "--prefix", "always", on="beta,localhost:2,alpha", code="print(socket.gethostname())"
    )
    assert (job.status(), job.stderr) == (0, "")
    assert sorted(job.stdout.splitlines()) == ["[0] beta", "[1] delta", "[2] delta", "[3] alpha"]


@engines_only
def test_rank_0_reads_from_a_terminal(run):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", 0) as keys, open(terminal):
        job = run(
            on="alpha",
            code="print(input().upper())",
            stdin=terminal,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        keys.write(b"typed\n")
        assert (job.status(), job.stdout) == (0, "TYPED\n")


@engines_only
def test_closed_input_is_empty_and_closed_output_ends_the_job(run):
    job = run(
        code="while True: print(sys.stdin.read())", stdout=subprocess.PIPE, preexec_fn=lambda: os.close(0)
    )
    job.process.stdout.close()
    assert (job.status(), job.stderr) == (141, "")


@engines_only
def test_a_traceback_from_all_hosts_is_printed_once(run):
    job = run("--on-failure", "continue", code="1 / 0")
    assert job.status() == 1
    assert job.stderr.count("ZeroDivisionError") == 1
    assert "ranks 0-1 failed with the traceback above" in job.stderr


@engines_only
def test_the_first_error_is_printed_last(run):
    job = run(code="import dsm; node = dsm.attach(); node.barrier(); 1 / (rank - 1); node.barrier()")
    assert job.status() == 1
    assert "ZeroDivisionError" in job.stderr.partition("rank 1 (on beta) failed first")[2]


@pytest.mark.parametrize(
    ("victim", "number", "status", "text"),
    [
        ("launcher", signal.SIGKILL, -9, ""),
        pytest.param("launcher", signal.SIGINT, 130, "KeyboardInterrupt", marks=engines_only),
        pytest.param("ssh", signal.SIGKILL, 1, "lost host beta", marks=engines_only),
        pytest.param("ssh", signal.SIGSTOP, 1, "lost host beta: it was silent", marks=engines_only),
        pytest.param("agent", signal.SIGKILL, 1, "lost host beta", marks=engines_only),
        pytest.param("manager", signal.SIGKILL, 137, "the manager on beta", marks=engines_only),
        pytest.param("rank", signal.SIGKILL, 137, "rank 1 (on beta)", marks=engines_only),
    ],
)
def test_a_signal_to_any_process_ends_the_whole_job(run, victim, number, status, text):
    job = run(code=WAIT)
    os.kill(processes_for_beta(job)[victim], number)
    assert job.status() == status
    assert text in job.stderr


@engines_only
def test_a_stopped_agent_does_not_keep_the_job_alive(run):
    job = run(code=WAIT)
    os.kill(processes_for_beta(job)["agent"], signal.SIGSTOP)
    job.process.terminate()
    assert job.status() == 143


@engines_only
def test_hosts_clean_up_when_the_launcher_falls_silent(run):
    job = run(code=WAIT)
    agent = processes_for_beta(job)["agent"]
    os.kill(job.pid, signal.SIGSTOP)
    wait_until(lambda: not proc.process_state(agent).letter, 50)
    os.kill(job.pid, signal.SIGCONT)
    assert job.status() != 0


@engines_only
def test_ctrl_z_suspends_remote_ranks(run):
    job = run(code=WAIT, process_group=0)
    pids = (job.pid, processes_for_beta(job)["rank"])
    os.kill(job.pid, signal.SIGTSTP)
    wait_until(lambda: all(proc.process_state(pid).letter == "T" for pid in pids))
    os.kill(job.pid, signal.SIGCONT)
    wait_until(lambda: all(proc.process_state(pid).letter == "S" for pid in pids))


@engines_only
def test_the_timeout_ends_ranks_whose_output_is_not_read(run, hosts):
    job = run("--timeout", "6", code="while True: print('x' * 999)", stdout=subprocess.PIPE)
    job.wait_stderr("--timeout")
    wait_until(lambda: not ip("netns", "pids", hosts.network.hosts[1]))
    assert len(job.process.communicate()[0]) < 4 << 20
    assert job.status() == 124


@engines_only
def test_the_secret_is_in_no_command_line_or_log(run, hosts, tmp_path):
    job = run("--secret-file", "secret", code=WAIT, environment={"DSM_LOG": "debug"})
    manager = processes_for_beta(job)["manager"]
    secret = (tmp_path / "secret").read_text().strip()
    assert secret in Path(f"/proc/{manager}/environ").read_text()
    assert secret not in job.stderr + "".join(
        Path(f"/proc/{pid}/cmdline").read_text() for pid in hosts.processes()
    )


@engines_only
@pytest.mark.parametrize("certificate", ["job", "site"])
def test_tls_on_four_hosts_keeps_its_key_private(run, hosts, tmp_path, certificate):
    files = Authority(tmp_path).issue() if certificate == "site" else {}
    code = (
        SHARE + "assert node._attachment.attached.tls; assert 'PRIVATE KEY' not in str(os.environ)\n" + WAIT
    )
    job = run(on=",".join(hosts.names), code=code, environment={"DSM_LOG": "debug", **files})
    job.wait_stdout("up ", 4)
    commands = [proc.command_line(pid) for pid in hosts.processes()]
    assert "PRIVATE KEY" not in f"{job.stdout} {job.stderr} {commands}"


@engines_only
def test_a_job_with_replicas_survives_a_lost_connection(run):
    code = """
import dsm, time
node = dsm.attach()
a = node.array("a", (4, 4096))
a[rank] = rank
node.barrier()
print("up", rank, os.getpid())
while len(node.alive) > 2:
    time.sleep(0.01)
print("sum", a[:, 0].sum())
"""
    job = run("--replicas", "1", on="alpha,beta:2,gamma", code=code)
    os.kill(processes_for_beta(job, 4)["ssh"], signal.SIGKILL)
    assert job.status() == 75, job.stderr
    assert job.stdout.count("sum 6.0") == 2
    assert "ranks 1 to 2" in job.stderr


@engines_only
def test_a_job_resumes_from_its_checkpoint(run):
    code = "import dsm; n = dsm.attach(); a = n.array('a', 2); a[rank] += 1; n.step += 1; print(a.sum())"
    for total in ("2.0", "4.0"):
        job = run("--checkpoint", "saved", "--every", "0", "--resume", "--spill", ".", code=code)
        assert (job.status(), job.stdout.split()) == (0, [total, total]), job.stderr


def add_bridges(hosts, name):
    for host in hosts.network.hosts:
        ip("-n", host, "link", "add", name, "up", "type", "bridge")
        ip("-n", host, "addr", "add", "172.17.0.1/16", "dev", name)


def test_the_hosts_agree_on_a_network_that_all_of_them_share(run, hosts):
    add_bridges(hosts, "guests")
    for number, host in enumerate(hosts.network.hosts):
        ip("-n", host, "addr", "add", f"192.0.2.{number + 1}/24", "dev", "net0")
    ip("-n", hosts.network.hosts[2], "addr", "del", f"{hosts.addresses[2]}/24", "dev", "net0")
    job = run(on="alpha,beta,gamma", code=SHARE, environment={"DSM_LOG": "info"})
    assert job.status() == 0, job.stderr
    assert "listens on 192.0.2.2:" in job.stderr


@engines_only
def test_ipv6_is_used_if_only_docker_has_an_ipv4_address(run, hosts):
    add_bridges(hosts, "docker0")
    for number, host in enumerate(hosts.network.hosts):
        ip("-n", host, "addr", "flush", "dev", "net0")
        for prefix in ("fd00", "fd01"):
            ip("-n", host, "addr", "add", f"{prefix}::{number + 1}/64", "dev", "net0", "nodad")
    job = run(on="alpha,beta,gamma", code=SHARE)
    assert (job.status(), job.stderr) == (0, "")


@engines_only
def test_a_job_with_replicas_names_the_host_that_was_cut_off(run, hosts):
    code = SHARE + "print('up')\nwhile len(node.alive) > 2 or rank == 1: node.barrier()"
    job = run("--replicas", "1", on="alpha,beta,gamma", code=code, environment={"DSM_FAILURE_TIMEOUT": "4"})
    job.wait_stdout("up", 3)
    ip("-n", hosts.network.switch, "link", "set", "port1", "down")
    assert job.status() == 75, job.stderr
    assert "(host beta)" in job.stderr


@engines_only
def test_python_may_be_a_noisy_script_in_the_home_directory(run, hosts):
    python = hosts.home / "my python"
    python.write_text(f'#!/bin/sh\nseq 99999; while echo hi; do sleep 0.1; done & exec {sys.executable} "$@"')
    python.chmod(0o700)
    job = run(code=SHARE, environment={"DSM_PYTHON": "~/my python"})
    assert (job.status(), job.stdout, job.stderr) == (0, "", "")


@engines_only
def test_a_network_that_only_the_first_host_has_is_skipped(run, hosts):
    ip("-n", hosts.network.hosts[0], "addr", "add", "192.0.2.1/32", "dev", "lo")
    job = run(code="")
    assert (job.status(), job.stderr) == (0, "")


@pytest.mark.parametrize(
    ("on", "environment", "text"),
    [
        ("down", {}, "cannot start on host down: ssh could not log in"),
        ("alpha", {"DSM_SSH": "/missing"}, "cannot run /missing for host alpha"),
        ("alpha", {"DSM_PYTHON": "/no python"}, "host alpha: it cannot run /no python"),
        pytest.param("alpha,down", {}, "Connection refused", marks=engines_only),
        pytest.param("alpha", {"DSM_SPILL": "/dev/null/x"}, "cannot start on host alpha", marks=engines_only),
        pytest.param("alpha,beta", {"DSM_INTERFACE": "ib0"}, "alpha has no network", marks=engines_only),
        pytest.param("alpha,beta", {"DSM_INTERFACE": "lo"}, "beta cannot reach", marks=engines_only),
    ],
)
def test_no_worker_starts_if_a_host_is_unusable(run, on, environment, text):
    job = run(on=on, code=WAIT, environment=environment)
    assert (job.status(), job.stdout) == (1, "")
    assert text in job.stderr


@engines_only
@pytest.mark.parametrize(
    ("script", "text"),
    [
        (f'exec {sys.executable} -IS "$@"', "Install this version of dsm there"),
        ("echo dsm agent 0.1.0 little; cat", "it runs dsm 0.1.0"),
        (f"echo dsm agent {dsm.__version__} big; cat", "it is big-endian"),
        (f"echo dsm agent {dsm.__version__} little; yes", "another program wrote"),
        (f'mount -n -t tmpfs none "${{0%/*/*}}"; exec {sys.executable} "$@"', "cannot enter"),
        ("echo account expired; exit 1", "alpha: account expired"),
    ],
    ids=["no dsm", "version", "byte order", "noise", "no directory", "login"],
)
def test_another_installation_is_refused(run, tmp_path, script, text):
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o700)
    job = run(on="alpha", code=WAIT, environment={"DSM_PYTHON": str(python)})
    assert job.status() == 1
    assert text in job.stderr


def test_the_consistency_reaches_all_hosts(run):
    job = run("--consistency", "release", code=SHARE + "print(node.arrays()['a'].consistency)")
    assert (job.status(), job.stdout.split()) == (0, ["release", "release"])
