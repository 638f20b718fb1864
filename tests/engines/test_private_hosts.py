"""The simulated hosts behave as the tests of the engines assume."""

import subprocess
import sys

from helpers.hosts import private_hosts

DIAL_BACK = """
import socket, sys, time
start = time.monotonic()
try:
    socket.create_connection(("beta", 9), float(sys.argv[1]))
except OSError as error:
    print(type(error).__name__, time.monotonic() - start)
"""


def output(*command):
    return subprocess.check_output(command, text=True, timeout=60).split()


def test_the_remote_shell_logs_in_to_a_host_without_a_route_out(hosts, monkeypatch):
    monkeypatch.setenv("LOCAL", "1")
    script = "hostname; pwd; echo $LOCAL; ip route | cut -d' ' -f1"
    said = output(*hosts.command(0), hosts.remote_shell, "-x", "-o", "BatchMode=yes", "beta", script)
    assert said == ["beta", str(hosts.home), "10.213.8.0/24"]


def test_packets_are_delayed():
    with private_hosts(latency_s=0.05) as hosts:
        error, seconds = output(*hosts.command(0), sys.executable, "-c", DIAL_BACK, "30")
    assert error == "ConnectionRefusedError" and float(seconds) >= 0.1


def test_packets_are_dropped():
    with private_hosts(loss=1) as hosts:
        assert output(*hosts.command(0), sys.executable, "-c", DIAL_BACK, "0.3")[0] == "TimeoutError"


def test_each_host_has_its_own_shared_memory_directory(hosts):
    name = hosts.home.parent.name.replace("dsm", "left")
    subprocess.run([*hosts.command(0), "touch", f"/dev/shm/{name}"], check=True)
    places = (hosts.command(0), hosts.command(1), [])
    listings = [subprocess.check_output([*place, "ls", "/dev/shm"], text=True) for place in places]
    assert [name in listing for listing in listings] == [True, False, False]
