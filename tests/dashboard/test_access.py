"""Only clients with the token can read the dashboard."""

import contextlib
import http.client
import os
import pty
import subprocess
import sys

import pytest

from dsm.testing import Cluster
from helpers.dashboards import dashboard
from helpers.hosts import private_hosts
from helpers.tls import captured_packets
from helpers.users import needs_root, sockets_of_another_user
from helpers.waiting import wait_until

pytest.importorskip("aiohttp")
pytest.importorskip("prometheus_client")

DASHBOARD = [sys.executable, "-m", "dsm", "dashboard"]


@pytest.fixture(scope="module")
def manager():
    with Cluster(1) as cluster:
        yield cluster.managers[0].socket


def test_all_data_needs_the_token(manager):
    with dashboard(manager) as site:
        described = [path for path, methods in site.get("/openapi.json")["paths"].items() if "get" in methods]
        for path in ["/", "/openapi.json", "/open", *described]:
            for query, header in (("", ""), ("?token=wr%C3%B6ng", ""), ("", f"Bearer {site.token[:-1]}")):
                assert site.request(path + query, Authorization=header)[0] == 401, path
        for path in ("/", "/api/state", "/metrics"):
            assert site.request(f"{path}?token={site.token}", Authorization="")[0] == 200
        assert site.admin(site.token, "drain", node=0)[0] == 401


def test_only_a_file_keeps_the_token_for_the_next_start(manager, tmp_path):
    tokens, path = [], tmp_path / "token"
    for options in [(), (), ("--token-file", path), ("--token-file", path)]:
        with dashboard(manager, options=options) as site:
            tokens.append(site.token)
    assert len(set(tokens)) == 3 and tokens[2] == tokens[3] == path.read_text().strip()
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.fixture
def opened(manager, tmp_path):
    """The token of a dashboard on a terminal, and the address that its browser has received."""
    browser, received = tmp_path / "browser", tmp_path / "received"
    browser.write_text(f'#!/bin/sh\necho "$@" > {received}.new; mv {received}.new {received}')
    browser.chmod(0o700)
    terminal, output = pty.openpty()
    command, environment = [*DASHBOARD, manager, "--listen", ":0"], os.environ | {"BROWSER": str(browser)}
    with open(terminal) as lines, subprocess.Popen(command, stdout=output, env=environment) as process:
        try:
            os.close(output)
            token = lines.readline().strip().partition("?token=")[2]
            wait_until(received.exists, 60)
            yield token, received.read_text().strip()
        finally:
            process.terminate()


def visit(url):
    _, _, address, path = url.split("/", 3)
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", f"/{path}")
        response = connection.getresponse()
        return response.status, response.headers["Location"]


def test_the_browser_gets_the_token_once_and_not_on_its_command_line(opened):
    token, url = opened
    assert token not in url
    assert [visit(url + "0"), visit(url), visit(url)] == [
        (401, None),
        (303, f"./?token={token}"),
        (401, None),
    ]


@needs_root
def test_the_browsers_address_is_useless_to_another_user(opened):
    _, url = opened
    "127.0.0.1".encode("idna")  # the other user may be unable to import the codec
    with sockets_of_another_user():
        assert visit(url) == (401, None)
    assert visit(url)[0] == 303


REMOTE_CLIENT = """
import socket, ssl, sys, urllib.request
silent = [socket.create_connection(("alpha", 7480)) for _ in range(100)]
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
print(urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
).open(input(), timeout=30).status)
"""


@pytest.mark.parametrize(("switch", "scheme"), [("", "https"), ("off", "http")])
def test_other_hosts_use_https(switch, scheme):
    with private_hosts() as hosts, captured_packets(hosts) as packets:
        command = [*hosts.command(0), *DASHBOARD, "--listen", "alpha:7480"]
        options = {
            "env": os.environ | {"DSM_TLS": switch, "DSM_NODE": ""},
            "text": True,
            "stdout": subprocess.PIPE,
        }
        with subprocess.Popen(command, stderr=subprocess.PIPE, **options) as process:
            try:
                line = process.stdout.readline()
                assert line, process.stderr.read()
                url = line.split()[-1]
                client = [*hosts.command(1), sys.executable, "-c", REMOTE_CLIENT]
                assert subprocess.run(client, input=url, timeout=60, **options).stdout == "200\n"
            finally:
                process.terminate()
            assert "Traceback" not in process.stderr.read()
    assert url.startswith(f"{scheme}://")
    assert (url.partition("?token=")[2].encode() in packets) == (scheme == "http")
