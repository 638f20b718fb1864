"""The dashboard's JSON, metrics and administrative requests, on real clusters."""

import contextlib
import signal
import socket
import subprocess
import sys

import pytest

from dsm import cli
from dsm.system.processes.manager_process import DRAINED_STATUS
from dsm.testing import Cluster
from helpers import dashboards as programs
from helpers.commands import CommandProcess
from helpers.companies import kill_node, wait_protected
from helpers.dashboards import MARKUP, dashboard
from helpers.etcd import needs_etcd

pytest.importorskip("aiohttp")
parser = pytest.importorskip("prometheus_client.parser")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2) as cluster:
        cluster.all(programs.own_block, MARKUP, 8)
        yield cluster


@pytest.fixture(scope="module")
def site(cluster):
    with dashboard(cluster.managers[1].socket) as site:
        yield site


def test_it_listens_on_loopback_and_is_no_worker(site):
    assert site.url.startswith("http://127.0.0.1:")
    assert (site.get("/api/state"), site.get("/api/leader")) == ("running", 0)
    assert [[it["rank"] for it in peer["workers"]] for peer in site.get("/api/peers")] == [[0], [1]]


def test_the_map_agrees_with_the_page_table(site):
    rows = site.get(f"/api/page_table?region={site.region(MARKUP)}")
    owners = site.owners(MARKUP)
    assert owners == [row["owner"] for row in rows if row["node"] == 0] == [0] * 4 + [1] * 4
    assert site.owners(MARKUP, "cells=2") == site.owners(MARKUP, "page=3&count=2") == [0, 1]


def test_a_bouncing_page_comes_with_the_programs_lines(cluster, site):
    for _ in range(5):
        found = site.get("/api/bouncing")
        cluster.all(programs.bounce)
    (page,) = found
    assert (page["region"], page["page"], page["nodes"]) == (site.region("totals"), 0, [0, 1])
    lines = {(it["text"], it["write"]) for it in page["lines"]}
    assert lines >= {("totals[node.rank] += 1", True), ("np.sum(totals)", False)}
    site.wait(lambda view: not view["bouncing"])


def test_locks_heaps_types_and_leases_are_listed_and_a_lease_can_be_ended(cluster, site):
    first, second = cluster.workers
    first.call(programs.use_everything, "x")
    waiting = second.start(programs.take_lock, "x")
    (lock,) = site.wait(lambda view: [it for it in view["locks"] if it["waiters"] and it["holders"]])
    assert (lock["holders"][0]["rank"], lock["waiters"][0]["rank"]) == (0, 1)
    first.call(programs.release_lock, "x")
    waiting.result()
    assert {it["name"]: it["blocks"] for it in site.get("/api/heaps")}["x"] == 1
    assert {it["tag"]: it["objects"] for it in site.get("/api/types")}["x"] == 1
    (lease,) = site.get("/api/leases")
    assert site.admin("wrong" * 8, "end_lease", id=lease["id"])[0] == 401
    assert site.admin(cluster._secret, "end_lease", id=lease["id"])[0] == 200
    assert site.get("/api/leases") == []
    assert site.admin(cluster._secret, "end_lease", id=lease["id"])[0] == 404


def test_names_stay_text_in_metrics(site):
    families = {it.name: it.samples for it in parser.text_string_to_metric_families(site.get("/metrics"))}
    assert {it.labels["name"]: it.value for it in families["dsm_region_pages"]}[MARKUP] == 8
    assert [it.value > 0 for it in families["dsm_faults_write"]] == [True, True]


def test_the_metrics_give_the_mean_duration_of_a_fault(site):
    families = {it.name: it.samples for it in parser.text_string_to_metric_families(site.get("/metrics"))}
    *buckets, count, total = (it for it in families["dsm_fault_seconds"] if it.labels["node"] == "1")
    assert (count.name, total.name) == ("dsm_fault_seconds_count", "dsm_fault_seconds_sum")
    longest = next(float(it.labels["le"]) for it in buckets if it.value == count.value)
    assert longest / 2 <= total.value <= longest * count.value


def test_the_breakdown_is_in_the_json_and_the_metrics():
    with Cluster(2) as cluster, dashboard(cluster.managers[0].socket) as site:
        assert site.get("/api/profile") is None
        for _ in range(4):
            cluster.all(programs.step_with_a_late_rank, 1)
        profile, metrics = site.get("/api/profile"), site.get("/metrics")
    host = socket.gethostname()
    assert [(it["rank"], it["host"], it["step"]) for it in profile["ranks"]] == [(0, host, 4), (1, host, 4)]
    families = {it.name: it.samples for it in parser.text_string_to_metric_families(metrics)}
    assert [it.value for it in families["dsm_rank_step"]] == [4, 4]
    shares = {(it.labels["rank"], it.labels["activity"]): it.value for it in families["dsm_rank_time_ratio"]}
    assert sum(shares.values()) == pytest.approx(2)
    assert shares["0", "barriers"] > shares["1", "barriers"]
    assert (
        families["dsm_finding_time_ratio"][0].labels["cause"]
        == profile["findings"][0]["cause"]
        == "late rank"
    )


def test_the_openapi_document_describes_the_answers(site):
    validator, jsonschema = map(pytest.importorskip, ("openapi_spec_validator", "jsonschema"))
    document = site.get("/openapi.json")
    validator.validate(document)
    for path, methods in document["paths"].items():
        if path.startswith("/api/") and "get" in methods:
            schema = methods["get"]["responses"]["200"]["content"]["application/json"]["schema"]
            answer = site.get(f"{path}?region={site.region(MARKUP)}")
            jsonschema.validate(answer, {**schema, "components": document["components"]})


@pytest.mark.parametrize(
    ("path", "body", "headers", "status"),
    [
        ("/api/cluster", None, {"Host": "other.invalid"}, 403),
        ("/api/cluster", None, {"Host": "localhost:1"}, 200),
        ("/api/admin/drain", "{}", {"Origin": "http://other.invalid"}, 403),
        ("/api/admin/drain", '{"node": 1}', {}, 401),
        ("/api/admin/drain", '{"node": -1}', {"Authorization": "Bearer x"}, 400),
        ("/api/admin/drain", "{", {"Authorization": "Bearer x"}, 400),
        ("/api/admin/drain", None, {}, 405),
        ("/api/map?region=1&cells=5000", None, {}, 400),
        ("/api/map?region=1&page=8", None, {}, 409),
        ("/api/map?region=999", None, {}, 404),
    ],
)
def test_requests_are_checked(site, path, body, headers, status):
    assert site.request(path, body, **headers)[0] == status


def test_homes_move_with_their_contents(cluster, site):
    cluster.all(programs.own_block, "moving", 2200, "release")
    for node in (1, 0):
        status, message = site.admin(cluster._secret, "move_homes", region=site.region("moving"), node=node)
        assert status == 200 and "2200 of the 2200" in message
        assert set(site.owners("moving")) == {node}
    assert cluster.all(programs.first_column, "moving") == [[1] * 1100 + [2] * 1100] * 2
    status, message = site.admin(cluster._secret, "move_homes", region=site.region(MARKUP), node=0)
    assert status == 409 and 'consistency="release"' in message


def test_it_follows_a_cluster_through_a_stop_a_death_and_its_end():
    with Cluster(2) as cluster, dashboard(cluster.managers[1].socket) as site:
        cluster.all(programs.own_block, "a", 2)
        assert site.owners("a") == [0, 1]
        kill_node(cluster, 1)
        site.wait(lambda view: [it["state"] for it in view["peers"]] == ["alive", "dead"])
        assert (site.get("/api/state"), site.owners("a")) == ("degraded", [0, -2])
        for number, state in (
            (signal.SIGSTOP, "unreachable"),
            (signal.SIGCONT, "degraded"),
            (signal.SIGKILL, "ended"),
        ):
            cluster.managers[0].process.send_signal(number)
            site.wait(lambda view, state=state: view["state"] == state)
        assert "dsm_node_up" not in site.get("/metrics")


def write_without_release(node, name):
    node.open(name)[2] = 7


def destroy(node, name):
    node.destroy(name)


def test_backups_change_and_a_node_is_drained_only_without_loss(capsys, monkeypatch):
    with Cluster(3, replicas=1) as cluster, dashboard(cluster.managers[2].socket) as site:
        secret, socket = cluster._secret, cluster.managers[0].socket
        (backup,) = wait_protected(cluster).companies[0].backups
        for action, expected in (("add_backup", (backup, 3 - backup)), ("remove_backup", (backup,))):
            assert site.admin(secret, action, company=0, node=3 - backup)[0] == 200
            assert wait_protected(cluster).companies[0].backups == expected
        for model in ("release", "sequential"):
            cluster.all(programs.own_block, model, 3, model)
        cluster.all(programs.own_block, "bare", 3, "release", 0)
        for model in ("release", "sequential"):
            cluster.workers[2].call(write_without_release, model)
        assert "workers are running" in site.admin(secret, "drain", node=2)[1]
        cluster.workers[2].kill()
        site.wait(lambda view: not view["peers"][2]["workers"])
        assert "'bare' has no replicas" in site.admin(secret, "drain", node=2)[1]
        cluster.workers[0].call(destroy, "bare")
        assert site.admin(secret, "drain", node=2)[0] == 200
        assert cluster.managers[2].process.wait(60) == DRAINED_STATUS
        leader = wait_protected(cluster).companies[2].leader
        assert site.get("/api/peers")[2]["state"] == "left"
        monkeypatch.setenv("DSM_NODE", socket)
        assert cli.main(["sql", "SELECT leader, state FROM companies WHERE company = 2"]) == 0
        assert capsys.readouterr().out.split()[2:] == [str(leader), "protected"]
        assert cli.main(["status", socket]) == 0
        assert ["2", str(leader), str(1 - leader), "-"] in [
            it.split()[:4] for it in capsys.readouterr().out.split("\n")
        ]
        for model in ("release", "sequential"):
            site.wait(lambda _, model=model: site.owners(model)[2] in (0, 1))
            assert cluster.workers[0].call(programs.first_column, model) == [1, 2, 7]
        cluster.workers[0].kill()
        site.wait(lambda view: not view["peers"][0]["workers"])
        assert "only copy of the metadata" in site.admin(secret, "drain", node=0)[1]


@needs_etcd
def test_with_etcd_the_coordinator_can_be_drained():
    with Cluster(2, 0, replicas=1, metadata="etcd") as cluster, dashboard(cluster.managers[0].socket) as site:
        assert site.admin(cluster._secret, "drain", node=0)[0] == 200
        site.wait(lambda view: view["leader"] == 1 and view["peers"][0]["state"] == "left")
        assert "no other node" in site.admin(cluster._secret, "drain", node=1)[1]


def test_the_secret_file_of_dsm_run_authorizes(tmp_path):
    (tmp_path / "job.py").write_text("import os, signal\nprint(os.environ['DSM_NODE'])\nsignal.pause()")
    command = [sys.executable, "-m", "dsm", "run", "--secret-file", "secret", "job.py"]
    job = CommandProcess(command, tmp_path, {})
    try:
        job.wait_stdout("\n")
        with dashboard(job.stdout.strip()) as site:
            assert site.admin((tmp_path / "secret").read_text().strip(), "end_lease", id="x")[0] == 404
    finally:
        job.process.terminate()
        job.status()


def test_without_the_extra_it_says_what_to_install(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    assert cli.main(["dashboard"]) == 1
    assert "pip install 'dsm[dashboard]'" in capsys.readouterr().err


def test_silent_and_slow_clients_are_dropped_quietly(cluster):
    program = (
        "import resource, sys; from dsm import cli; from dsm.dashboard import connections as c; "
        "c.HANDSHAKE_TIMEOUT_S = c._KEEP_ALIVE_S = 1; resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64)); "
        "cli.main(sys.argv[1:])"
    )
    command = [sys.executable, "-c", program, "dashboard", cluster.managers[0].socket, "--listen", ":0"]
    get, post = b"GET /api/state HTTP/1.1\r\n", b"POST /api/admin/drain HTTP/1.1\r\nContent-Length: 9\r\n"
    host = b"Host: localhost\r\n\r\n"
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        with contextlib.ExitStack() as stack:
            stack.callback(process.terminate)
            site, clients = programs.DashboardClient(process), []
            for start in [b"", get, get + host, post + host, get + b"\0\r\n\r\n"] * 20:
                address = tuple(site.url.split("/")[2].split(":"))
                clients.append(stack.enter_context(socket.create_connection(address, 30)))
                clients[-1].sendall(start)
            assert site.get("/api/state") == "running"
            for client in clients:
                with contextlib.suppress(ConnectionResetError):
                    while client.recv(4096):
                        pass
        assert process.stdout.read() == ""
