"""With default settings, no data crosses the network between two hosts as plain text."""

import contextlib
import sys

import pytest

from helpers.hosts import assert_idle, engines_only
from helpers.launchers import mpich, openmpi, slurm, ssh
from helpers.tls import PATTERN, captured_packets

PROGRAM = f"""
import dsm, numpy as np, os, sys
node = dsm.attach()
a = node.array("a", 10_000, "S16")
if node.rank == 0:
    a[:] = {PATTERN}
    with node.pages("p", count=1, page_length=16).edit(0) as page:
        page[:] = {PATTERN}
assert node.broadcast([{PATTERN}]) == [{PATTERN}]
assert (node.broadcast(np.full(100_000, {PATTERN})) == {PATTERN}).all()
assert (a == {PATTERN}).all() and node.pages("p", count=1, page_length=16).read(0)[0] == {PATTERN}
assert "ssl" not in sys.modules and "PRIVATE KEY" not in str(os.environ)
sys.stdout.write("done\\n")
node.barrier()
"""
CLIENT = f"""
import asyncio, dsm
with dsm.connect("alpha") as client, client.lease("1M", "60s") as lease:
    lease.set({PATTERN} * 10_000)
    with client.pages("p", count=1, page_length=16).edit(0) as page:
        page[:] = {PATTERN}
    async def read():
        async with await dsm.connect_async("alpha") as other:
            return await (await other.open(lease.token)).get(0, 16)
    assert asyncio.run(read()) == {PATTERN}
"""
OFF = pytest.mark.parametrize("variables", [[], ["DSM_TLS=off"]], ids=["default", "off"])


@pytest.fixture
def program(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    return str(tmp_path / "program.py")


def is_readable(packets):
    assert len(packets) > 10_000, "the capture has missed the traffic"
    return PATTERN in packets


@OFF
@pytest.mark.parametrize(
    "engine", [ssh, *(pytest.param(e, marks=engines_only) for e in (slurm, openmpi, mpich))]
)
def test_a_job_on_two_hosts(engine, variables, lossy_hosts, program):
    with captured_packets(lossy_hosts) as packets, engine(lossy_hosts) as launcher:
        idle = lossy_hosts.processes()
        command = ["dsm", "run", "--hosts", "alpha,beta"] if engine is ssh else launcher.python(2)
        assert launcher.output("env", *variables, *command, program).splitlines() == ["done"] * 2
        assert_idle(lossy_hosts, idle | launcher.daemons)
    assert is_readable(packets) == bool(variables)


@pytest.mark.parametrize(("second", "interface"), [(1, "net0"), (0, "lo")], ids=["two hosts", "one host"])
def test_nodes_need_only_their_secret_and_do_not_encrypt_within_a_host(hosts, program, second, interface):
    with captured_packets(hosts, interface) as packets, ssh(hosts) as shell, contextlib.ExitStack() as stack:
        places = [(0, "--listen alpha:7000"), (second, f"--listen {hosts.names[second]}:0 --join alpha:7000")]
        for rank, (host, options) in enumerate(places):
            command = f"dsm node --secret-file secret --name a{rank} {options}".split()
            assert "listens" in stack.enter_context(shell.start(*command, host=host)).stdout.readline()
        workers = []
        for rank, (host, _) in enumerate(places):
            command = f"env DSM_NODE=@dsm-a{rank} DSM_RANK={rank} DSM_SIZE=2 python {program}".split()
            workers.append(stack.enter_context(shell.start(*command, host=host)))
        assert [worker.communicate(timeout=60) for worker in workers] == [("done\n", "")] * 2
    assert is_readable(packets) == (second == 0)


@OFF
def test_lease_clients_need_only_the_secret(hosts, variables):
    prefix = ["env", "DSM_SECRET_FILE=secret", *variables]
    with (
        captured_packets(hosts) as packets,
        ssh(hosts) as shell,
        shell.start(*prefix, "dsm", "serve", "--size", "4M", "--secret-file", "secret") as server,
    ):
        assert "leasing" in server.stdout.readline()
        with shell.start(*prefix, sys.executable, "-c", CLIENT, host=1) as client:
            assert client.communicate(timeout=60) == ("", "")
    assert is_readable(packets) == bool(variables)


@pytest.mark.parametrize(
    ("server_switch", "client_switch", "message"),
    [("", "off", "it requires TLS"), ("off", "", "the other side does not")],
)
def test_a_lease_client_never_falls_back_to_plain_text(hosts, server_switch, client_switch, message):
    options = ["--secret-file", "secret"]
    with (
        ssh(hosts) as shell,
        shell.start("env", f"DSM_TLS={server_switch}", "dsm", "serve", *options) as server,
    ):
        assert "leasing" in server.stdout.readline()
        command = ["env", f"DSM_TLS={client_switch}", "dsm", "leases", "--server", "alpha", *options]
        with shell.start(*command, host=1) as client:
            assert message in client.communicate(timeout=60)[1]
