"""Functions that the tests of versioned pages run in the workers of a cluster."""

from __future__ import annotations

import os

import dsm

_kept = []


def serve(node):
    _kept.append(dsm.Server(size="1M").start())
    return _kept[-1].address


def read(node, name):
    _kept.append(node.pages(name))
    return _kept[-1].read(0)


def update(node, table, data):
    return table.update(0, data)


def begin_edit(node, name, duration=600):
    _kept.append(node.pages(name).edit(0, duration=duration))
    _kept[-1].__enter__()[0] = 9


def finish_edit(node):
    _kept.pop().__exit__(None, None, None)


def update_in_a_child(node, name):
    table = node.pages(name)
    table.read(0)
    if os.fork() == 0:
        os._exit(table.update(0, b"fork"))
    return os.waitstatus_to_exitcode(os.wait()[1]), table.read(0)


def fork_in_a_transaction(node, name):
    try:
        with node.transaction() as t:
            t.write(node.pages(name), 0, b"once")
            child = os.fork()
    except dsm.NotOwnerError:
        os._exit(3)
    if not child:
        os._exit(0)
    return os.waitstatus_to_exitcode(os.wait()[1])
