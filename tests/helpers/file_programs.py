"""Steps for the tests of `node.save` and `node.load`."""

import os
from unittest import mock

MODELS = [
    {"consistency": "sequential"},
    {"consistency": "release"},
    {"consistency": "release", "home": "cyclic", "page_size": 1 << 19},
    {"consistency": "bounded", "max_staleness": 0.05},
    {"consistency": "sequential", "replicas": 1},
    {"consistency": "release", "replicas": 1},
]


def load_array(node, path, options=None):
    """Load a file under its own name; return the number of pages that are now on this node."""
    table = node.page_table(node.load(path, path, **options or {}), "here")
    return int((table["permissions"] != "---").sum())


def read_array(node, name):
    node.acquire()
    return node.open(name).copy()


def negate_array(node, name, index):
    node.open(name)[index] *= -1
    node.release()


def save_array(node, path, index=...):
    """Save the array with the file's name; return the number of bytes that this process wrote."""
    node.acquire()
    with mock.patch("os.pwrite", wraps=os.pwrite) as pwrite:
        node.save(path, node.open(path)[index])
    return sum(len(call.args[1]) for call in pwrite.call_args_list)


def modify_without_copy(path):
    """Write to a loaded file while its directory has another name, so that the nodes cannot copy it."""
    folder, name = os.path.split(path)
    os.rename(folder, moved := f"{folder}.moved")
    with open(f"{moved}/{name}", "r+b") as file:
        file.write(b"changed")
    os.rename(moved, folder)
