"""The parts of a manager are connected through constructors, handler tables and events."""

import ast
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

import dsm
from dsm.base.settings import Settings
from dsm.manager.core import Core
from dsm.manager.manager import Manager
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import Fanout
from dsm.protocol.wire.membership import Members, MetaKind
from dsm.protocol.wire.monitoring.status import SilentNode

PACKAGE = Path(dsm.__file__).parent


def syntax(folder):
    return [
        node for path in (PACKAGE / folder).rglob("*.py") for node in ast.walk(ast.parse(path.read_text()))
    ]


def assignments(nodes):
    for node in nodes:
        if isinstance(node, ast.AnnAssign) and node.value:
            yield node.target, node.value
        for target in node.targets if isinstance(node, ast.Assign) else ():
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                yield from zip(target.elts, node.value.elts, strict=False)
            else:
                yield target, node.value


@pytest.fixture(scope="module")
def nodes():
    return syntax("manager") + syntax("services/manager")


def test_no_object_assigns_a_callback_to_another(nodes):
    definitions = [it for it in nodes + syntax("protocol/replication") if isinstance(it, ast.FunctionDef)]
    functions = {it.name for it in definitions if not it.decorator_list}
    fields = {it.attr for it in nodes if isinstance(it, ast.Attribute) and isinstance(it.ctx, ast.Store)}

    def is_callback(target, value):
        return (
            target.attr.startswith(("on_", "to_", "before_", "after_"))
            or ast.unparse(value).startswith(("lambda", "partial("))
            or (isinstance(value, ast.Attribute) and value.attr in functions - fields)
        )

    assigned = {
        ast.unparse(target)
        for target, value in assignments(nodes)
        if isinstance(target, ast.Attribute)
        and ast.unparse(target.value) != "self"
        and is_callback(target, value)
    }
    assert not assigned


def test_no_attribute_defaults_to_a_callback_that_does_nothing(nodes):
    lambdas = [(target, value) for target, value in assignments(nodes) if isinstance(value, ast.Lambda)]
    assert [ast.unparse(target) for target, value in lambdas if isinstance(value.body, ast.Constant)] == []


def test_a_manager_turns_off_the_threads_of_blas_before_its_imports_load_numpy():
    before, found, _ = (PACKAGE / "manager/__main__.py").read_text().partition("OPENBLAS_NUM_THREADS")
    assert found and "from dsm" not in before and "import numpy" not in before


def test_a_fanout_reports_a_dead_node_as_silent_without_waiting_for_its_timeout():
    members, gathered = Membership(Inbox(), Mock(), pytest.fail), Mock()
    link = Mock(traffic=Traffic(), lose=lambda reason: members.link_lost(link, reason))
    members.adopt(1, link)
    members.update(Members(2, [0, 1]))
    fanout = Fanout(members, Mock(), MetaKind.ASK_STATUS, MetaKind.STATUS, lambda _, reply: reply("here"))
    fanout.ask([0, 1], None, gathered)
    gathered.assert_not_called()
    members.update(Members(3, [0]))
    gathered.assert_called_once_with({0: "here"}, (SilentNode(1),))


@pytest.fixture(scope="module")
def core():
    core = Core(Settings({}), "@dsm-" + os.urandom(8).hex())
    manager = Manager(core)
    yield core
    core.close()
    manager.role.close()
    core.control_block.close()
    core.loop.close()


def features(event):
    return [subscriber.__module__.replace(".services", "").split(".")[2] for subscriber in event._subscribers]


def test_pages_hear_of_a_lost_node_first_and_heaps_before_the_store(core):
    order = features(core.members.on_node_lost)
    assert order[0] == "pages" and order.index("heaps") < order.index("store")


def test_the_locks_of_a_departed_worker_are_passed_on_last(core):
    assert features(core.sessions.on_gone) == [
        "workers",
        "pages",
        "arrays",
        "arrays",
        "leases",
        "sync",
        "sync",
    ]


def test_pages_know_an_epoch_before_barriers_and_takeovers_use_it(core):
    assert features(core.members.on_epoch) == ["pages", "paths", "pages", "sync", "sync"]
    assert features(core.members.on_group_config) == ["replication"]
