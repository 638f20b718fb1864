"""`dsm pages` and `dsm sql` on real clusters, and the questions that they refuse."""

from __future__ import annotations

import contextlib
import io
import json
import os
import resource
import signal
import subprocess
import sys
import time

import pytest

from dsm.base.text import rows_as_json, rows_as_text
from dsm.cli import main
from dsm.cli.sql import schema
from dsm.cli.sql.database import Database, QueryError
from dsm.manager.metadata.options import SYNC_KINDS
from dsm.protocol.wire.monitoring import status
from dsm.testing import Cluster, ForkServer
from helpers.waiting import wait_until

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n) select count(*) from n"


def _dsm(*words, timeout=60, **environment):
    return subprocess.run(
        [sys.executable, "-m", "dsm", *words],
        capture_output=True,
        text=True,
        timeout=timeout,
        env={**os.environ, **environment},
    )


def _here(*words):
    """Run the command in this process, which is faster than a new one."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        status = main(words)
    return subprocess.CompletedProcess(words, status, out.getvalue(), err.getvalue())


def _create(node, name, pages=8):
    array = node.array(name, (pages, 512), "i8")
    for page in range(node.node_id, pages, 2):
        node.prefetch(array[page], write=True)  # a fault could also take the next pages
    array[node.node_id :: 2] = node.node_id


def _write_in_turn(node, name, turns):
    """Let both ranks write page 3 in turn, each its own word, and only read page 5."""
    array = node.open(name)
    for turn in range(turns):
        node.barrier()
        if turn % 2 == node.rank:
            array[3, node.rank] = turn
        assert array[5].sum() >= 0
    node.barrier()


def _hold_lock(node, name):
    node.lock(name).acquire()


def _meet(node, name):
    node.barrier(name, parties=2)


def _anonymous(node):
    node.kept = node.array(None, 2000, "f8")
    return node._regions.listed(), node.page_table(node.kept)["page"].size


@pytest.fixture(scope="module")
def cluster():
    with ForkServer(["helpers.manager_patches"]):  # its managers wait for slow peers
        cluster = Cluster(nodes=2, workers=1)
    with cluster:
        cluster.all(_create, "grid")
        cluster.all(_create, "owned")
        cluster.all(_write_in_turn, "grid", 20)
        yield cluster


@pytest.fixture(scope="module")
def at(cluster):
    return ("--at", cluster.managers[0].socket)


def _rows(*words):
    done = _here(*words, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["rows"]


# -- dsm pages -------------------------------------------------------------------------------------------


def test_pages_are_listed_by_page_and_node(at):
    done = _dsm("pages", "grid", *at)
    assert done.returncode == 0, done.stderr
    head, names, *lines = done.stdout.splitlines()
    assert head == "'grid' (region 1): 8 pages of 4096 bytes, sequential; rows of node 0 and 1"
    assert names.split()[:3] == ["page", "node", "address"]
    assert [line.split()[:2] for line in lines] == [[str(p), str(n)] for p in range(8) for n in range(2)]
    [cells] = [line.split() for line in lines if line.split()[:2] == ["6", "0"]]
    assert cells[2].startswith("0x") and "EXCLUSIVE" in cells and "rw-" in cells


def test_a_condition_and_an_order_are_sql(at):
    hot = _rows("pages", "grid", "--where", "faults_write > 5", "--order", "node desc", *at)
    assert [(row["page"], row["node"]) for row in hot] == [(3, 1), (3, 0)]
    assert all(row["faults"] == row["faults_read"] + row["faults_write"] for row in hot)
    assert all(row["lease"] is None and row["name"] == "grid" for row in hot)
    [row] = _rows("pages", "grid", "--where", "state = 'SHARED'", "--node", "1", "--limit", "1", *at)
    assert (row["page"], row["copyset"], row["permissions"]) == (5, 2, "r--")


def test_ranges_of_pages_and_limits_of_rows(at):
    done = _dsm("pages", "grid", "--limit", "3", *at)
    assert len(done.stdout.splitlines()) == 2 + 3 and "(3 of 16 rows; --limit N shows more)" in done.stderr
    assert len(_rows("pages", "grid", "--limit", "0", *at)) == 16
    assert [row["page"] for row in _rows("pages", "grid", "--pages", "6:", "--node", "0", *at)] == [6, 7]
    assert [row["page"] for row in _rows("pages", "grid", "--pages", ":2", "--node", "1", *at)] == [0, 1]
    assert _rows("pages", "grid", "--pages", "3:3", *at) == []
    done = _dsm("pages", "grid", "--where", "0", *at)
    assert done.returncode == 0 and len(done.stdout.splitlines()) == 2


def test_an_anonymous_array_is_named_by_its_number(cluster, at):
    cluster.workers[0].call(_anonymous)
    [[number]] = [
        row.values() for row in _rows("sql", "select distinct region from regions where name is null", *at)
    ]
    done = _dsm("pages", str(number), "--node", "0", *at)
    assert done.stdout.startswith(f"anonymous (region {number}): 4 pages"), done.stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["unknown"], "no array or region named 'unknown' in this cluster"),
        (["77"], "no region 77"),
        (["grid", "--where", "fault > 1"], "no such column: fault. The tables are"),
        (["grid", "--where", "faults >"], "syntax error"),
        (["grid", "--where", "1) union select 1 --"], "syntax error"),
        (["grid", "--order", "nosuch"], "no such column: nosuch"),
        (["grid", "--where", "page in (select page from waits)"], "no such table: waits"),
        (["grid", "--node", "5"], "--node is 5, but the live nodes of the cluster are 0 and 1"),
        (["grid", "--pages", "3"], "--pages is 3: write LOW:HIGH within 0:8"),
        (["grid", "--pages", "5:9"], "--pages is 5:9"),
        (["grid", "--pages", "4:2"], "--pages is 4:2"),
        (["grid", "--pages", "a:b"], "--pages is a:b"),
        (["grid", "--limit", "-1"], "--limit"),
        (["grid", "--timeout", "0"], "--timeout"),
        (["grid", "--timeout", "nan"], "--timeout"),
    ],
)
def test_a_wrong_argument_is_explained(at, words, message):
    done = _here("pages", *words, *at)
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr and "Traceback" not in done.stderr
    if "no such column" in message:
        assert "faults_read" in done.stderr


# -- dsm sql ---------------------------------------------------------------------------------------------


def test_the_pages_that_move_most(at):
    question = (
        "select page, sum(version) as moves from pages where name = 'grid' "
        "group by page having moves > 4 order by moves desc"
    )
    assert [row["page"] for row in _rows("sql", question, *at)] == [3]


def test_the_owners_of_pages(at):
    question = (
        "select owner, count(distinct page) as pages from pages where name = 'owned' "
        "group by owner order by owner"
    )
    assert _rows("sql", question, *at) == [{"owner": 0, "pages": 4}, {"owner": 1, "pages": 4}]


def test_objects_have_a_table_for_each_kind(cluster, at):
    cluster.workers[0].call(_hold_lock, "held")
    waiting = cluster.workers[1].start(_meet, "meeting")
    wait_until(lambda: _rows("sql", "select * from barriers where waiting = 1", *at))
    [lock] = _rows("sql", "select * from locks", *at)
    assert (lock["name"], lock["kind"], lock["holder_node"], lock["waiting"]) == ("held", "lock", 0, 0)
    [barrier] = _rows("sql", "select * from barriers where name = 'meeting'", *at)
    assert (barrier["value"], barrier["holder_node"]) == (2, None)
    [party] = _rows("sql", "select * from parties where kind = 'barrier' and name = 'meeting'", *at)
    assert (party["role"], party["node"], party["place"]) == ("waiting", 1, 0)
    [wait] = _rows("sql", "select * from waits where node = 1", *at)
    assert (wait["kind"], wait["name"], wait["rank"]) == ("barrier", "meeting", 1)
    assert _rows("sql", "select * from semaphores", *at) == []
    cluster.workers[0].call(_meet, "meeting")
    waiting.result()


def test_tables_can_be_joined(cluster, at):
    question = (
        "select w.pid, n.socket, r.name from workers w join nodes n using (node) "
        "join regions r using (node) where r.name = 'grid' order by w.rank"
    )
    rows = _rows("sql", question, *at)
    assert [row["pid"] for row in rows] == [worker.pid for worker in cluster.workers]
    assert [row["socket"] for row in rows] == [manager.socket for manager in cluster.managers]


def test_without_a_question_sql_lists_the_tables():
    done = _dsm("sql")
    assert done.returncode == 0
    for word in ("pages:", "faults_read", "regions:", "rwlocks, semaphores"):
        assert word in done.stdout


def test_rows_beyond_the_limit_are_mentioned(at):
    done = _dsm("sql", "select * from pages where name = 'grid'", "--limit", "5", *at)
    assert len(done.stdout.splitlines()) == 6 and "more than 5 rows" in done.stderr
    told = json.loads(_dsm("sql", "select 1", "--json", *at).stdout)
    assert told == {"more": False, "silent": [], "rows": [{"1": 1}]}


@pytest.mark.parametrize(
    ("question", "message"),
    [
        ("select * from page", "no such table: page. The tables are"),
        ("select owners from pages", "no such column: owners. The tables are"),
        ("select frobnicate(1)", "no such function: frobnicate. The tables are"),
        ("selec 1", "syntax error"),
        ("select 'a", "unrecognized token"),
        ("select", "incomplete input"),
        ("", "the query is empty"),
        ("-- nothing", "incomplete input"),
        ("select 1; select 2", "more than one statement"),
        ("insert into pages(page) values (1)", "the query may only read"),
        ("drop table pages", "the query may only read"),
        ("create table t(a)", "the query may only read"),
        ("attach database 'stolen' as s", "the query may only read"),
        ("vacuum into 'stolen'", "the query may only read"),
        ("pragma journal_mode = off", "the query may only read"),
        ("begin", "the query may only read"),
        ("select load_extension('stolen')", "the query may only read"),
        ("explain attach database 'stolen' as s", "the query may only read"),
        ("select zeroblob(1000000000)", "too big"),
        ("select * from nodes where 1 = (select 1 from sqlite_dbpage)", "no such table"),
        ("select count(*) from pages where name = 'x' or nosuch", "no such column: nosuch"),
    ],
)
def test_wrong_and_forbidden_questions_are_refused(at, tmp_path, monkeypatch, question, message):
    monkeypatch.chdir(tmp_path)
    done = _here("sql", question, *at)
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr and "Traceback" not in done.stderr
    if "The tables are" in message:
        assert "faults_read" in done.stderr and "parties:" in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_an_endless_question_ends_at_the_timeout(at):
    done = _dsm("sql", ENDLESS, "--timeout", "0.2", *at)
    assert (done.returncode, done.stdout) == (2, "")
    assert "no answer within 0.2 s" in done.stderr


def test_ctrl_c_ends_a_question(at):
    before = _cpu_of_children_s()
    assert _dsm("sql", "select 1", *at).returncode == 0
    whole = _cpu_of_children_s() - before
    command = [sys.executable, "-m", "dsm", "sql", ENDLESS, *at]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as asking:
        # It computes: all that comes before takes less processor time than a question that ends.
        wait_until(lambda: _cpu_s(asking.pid) > 1.5 * whole + 0.1, 60)
        asking.send_signal(signal.SIGINT)
        out, err = asking.communicate(timeout=20)
    assert (asking.returncode, out, err) == (130, "", "")


def _cpu_of_children_s():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def _cpu_s(pid):
    with open(f"/proc/{pid}/stat", encoding="ascii") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_a_closed_pipe_ends_the_command_without_a_traceback(at):
    for words in (
        ["pages", "grid"],
        ["sql", "select * from nodes"],
        ["sql", "select * from nodes", "--json"],
    ):
        reading, writing = os.pipe()
        os.close(reading)
        command = [sys.executable, "-m", "dsm", *words, *at]
        done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, text=True, timeout=60)
        os.close(writing)
        assert (done.returncode, done.stderr) == (141, "")


def test_status_1_if_no_manager_answers():
    for words in (["pages", "grid"], ["sql", "select 1"]):
        done = _dsm(*words, "--at", "@dsm-unknown")
        assert done.returncode == 1 and "no manager answers at @dsm-unknown" in done.stderr


def test_dsm_node_chooses_the_cluster(cluster):
    told = json.loads(
        _dsm("sql", "select node from nodes", "--json", DSM_NODE=cluster.managers[1].socket).stdout
    )
    assert [row["node"] for row in told["rows"]] == [0, 1]


def test_of_several_clusters_one_must_be_chosen(cluster):
    with Cluster(1) as other:
        done = _dsm("sql", "select 1", DSM_NODE="")
        assert done.returncode == 2 and "Choose one with --at" in done.stderr
        assert other.managers[0].socket in done.stderr


def test_too_many_rows_are_refused(cluster, at):
    cluster.workers[0].call(_huge)
    try:
        done = _dsm("pages", "huge", "--where", "faults > 1", *at)
        assert done.returncode == 2
        assert f"region 'huge' has {2 << 24} rows" in done.stderr and "--pages LOW:HIGH" in done.stderr
        done = _dsm("sql", "select count(*) from pages", *at)
        assert done.returncode == 2 and "--region" in done.stderr and "'huge'" in done.stderr
        assert len(_rows("pages", "huge", "--limit", "7", *at)) == 7
        assert _rows("pages", "huge", "--pages", "1000000:1000003", "--where", "faults > 1", *at) == []
        [row] = _rows("sql", "select count(*) as n from pages", "--region", "grid", *at)
        assert row["n"] == 16
    finally:
        cluster.workers[0].call(_destroy, "huge")


def _huge(node):
    node.array("huge", 1 << 33, "f8")


def _destroy(node, name):
    node.destroy(name)


def test_a_stopped_node_is_named_and_the_others_answer():
    with Cluster(nodes=3, workers=1) as cluster:
        cluster.workers[0].call(_create, "grid")
        stopped = cluster.managers[2]
        stopped.process.send_signal(signal.SIGSTOP)
        try:
            began = time.monotonic()
            done = _dsm("pages", "grid", "--json", "--at", cluster.managers[0].socket)
            told = json.loads(done.stdout)
            assert done.returncode == 0 and told["silent"] == [2] and told["total"] == 16
            assert {row["node"] for row in told["rows"]} == {0, 1}
            sentence = f"node 2 (pid {stopped.pid}) does not answer: stopped (SIGSTOP). Its rows are missing"
            assert sentence in done.stderr and f"Resume it with `kill -CONT {stopped.pid}`" in done.stderr
            assert time.monotonic() - began < 10
            question = "select node, answered, pid, uptime_s from nodes order by node"
            done = _dsm("sql", question, "--at", cluster.managers[2].socket, "--json")
            rows = json.loads(done.stdout)["rows"]
            assert [row["answered"] for row in rows] == [1, 1, 0]
            assert (rows[2]["pid"], rows[2]["uptime_s"]) == (stopped.pid, None)
            assert sentence in done.stderr
        finally:
            stopped.process.send_signal(signal.SIGCONT)


# -- schema, database and text -------------------------------------------------------------------------


def test_every_field_of_the_status_has_a_column():
    party = status.PartyStatus(1, 2, 3, 4.5)
    objects = (
        status.ObjectStatus(7, "lock", "l", 0, party, (party, party), 5, True),
        status.ObjectStatus(8, "novelty", "n", 0),
    )
    waits = (status.WaitStatus("read", 1, "x", 0.5, 99, 3, 1, 0, (0, 2)),)
    node = status.NodeStatus(
        0, "c" * 32, 1, "a:1", "@dsm-x", 4, "S", 1.0, 2.0, 3, (0, 2),
        workers=(status.WorkerStatus(5, 6, 7, "S", 0.1, waits),), objects=objects,
        transactions=(status.TransactionStatus(1, 2, 3, True, 0, (1, 2), ()),),
    )  # fmt: skip
    cluster = status.ClusterStatus("c" * 32, 1, (node,), (status.SilentNode(2, "b:1", "", 9, "T", "@dsm-y"),))
    database = Database(schema.TABLES, schema.object_kinds(cluster))
    for name, rows in schema.rows(cluster):
        database.fill(name, rows)

    def ask(question):
        return database.ask(question, 0, 10)[1]

    assert ask("select node, members, workers, objects, answered from nodes") == [
        (0, "0,2", 1, 2, 1),
        (2, None, None, None, 0),
    ]
    assert ask("select address, socket, pid, state from nodes where not answered") == [
        ("b:1", "@dsm-y", 9, "T")
    ]
    assert ask("select holder_worker, holder_since_s, waiting, value, damaged from locks") == [
        (2, 4.5, 2, 5, 1)
    ]
    assert ask("select object, holder_node from noveltys") == [(8, None)]
    assert ask("select role, place, worker from parties") == [
        ("holder", 0, 2),
        ("waiting", 0, 2),
        ("waiting", 1, 2),
    ]
    assert ask("select worker, rank, page, asked from waits") == [(5, 6, 3, "0,2")]
    assert ask('select "write", missing, queue from transactions') == [(1, "1,2", "")]
    database.close()


def test_the_tables_of_a_question_are_known_without_answering_it():
    database = Database(schema.TABLES, SYNC_KINDS)
    assert "pages" in database.tables_of("select count(*) from pages")
    assert "pages" in database.tables_of("select 1 where exists (select 1 from nodes, (select * from pages))")
    assert "pages" not in database.tables_of("select * from locks, nodes")
    assert "pages" not in database.tables_of(ENDLESS)
    with pytest.raises(QueryError, match="no such table"):
        database.tables_of("select * from nowhere")
    database.close()


def test_the_handler_of_ctrl_c_is_restored():
    database = Database(schema.TABLES)
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(QueryError):
        database.ask("select nothing", 0, 1)
    assert signal.getsignal(signal.SIGINT) is before
    database.close()


def test_values_as_text_and_json():
    rows = [(None, 1.5, b"\x01", "naïve\x1b"), (1, float("inf"), b"", "x")]
    assert "\x1b" not in rows_as_text("abcd", rows) and "01" in rows_as_text("abcd", rows)
    told = json.loads(rows_as_json(["a", "a", "b", "a_2"], rows, more=True))
    assert told["rows"][0] == {"a": None, "a_2": 1.5, "b": "01", "a_2_2": "naïve\x1b"}
    assert told["rows"][1]["a_2"] is None and told["more"] is True
    assert rows_as_text(["a", "b"], []) == "a  b"
