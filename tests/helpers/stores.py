"""Checks that a store to a shared object arrives, and writes nothing else.

Rewriting an item with its old value changes no byte, but undoes a concurrent store.  So the store runs on a
node that has none of the object's pages, and every page with a write fault must have changed.
"""

import warnings

import numpy as np

import dsm


def check_store(cluster, make, contents, statement):
    """Run `statement` on the object `it` from `make()`.  `contents(it)` returns its values as a list."""
    owner, other = cluster.workers
    try:
        before, page_size = owner.call(_share, make)
        written = other.call(_store, statement)
        after = owner.call(_verify, make, contents, statement)
    finally:
        owner.call(dsm.Node.destroy, "stored")
    changed = set(np.flatnonzero(before != after) // page_size)
    assert changed and written <= changed


def _share(node, make):
    node.share("stored", make(), consistency="sequential")
    region = node.region("stored")
    return np.array(region), region.options.page_size


def _store(node, statement):
    shared = node.open("stored")
    with warnings.catch_warnings(record=True, action="always") as caught:
        exec(statement, {"it": shared, "np": np})
    assert not caught, caught[0]
    table = node.page_table(np.asarray(node.region("stored")), nodes="here")
    return set(table["page"][table["faults_write"] > 0])


def _verify(node, make, contents, statement):
    private = make()
    exec(statement, {"it": private, "np": np})
    assert contents(node.open("stored")) == contents(private)
    return np.array(node.region("stored"))
