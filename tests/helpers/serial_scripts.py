"""For the scripts in tests/starter, which have called `dsm.start`."""

import importlib
import pathlib
import re
import textwrap

import pytest

import dsm


def module(name, source):
    """Write a module of the program, and import it."""
    pathlib.Path(f"{name.replace('.', '/')}.py").write_text(textwrap.dedent(source))
    importlib.invalidate_caches()
    return importlib.import_module(name)


def check_serial(*functions):
    """Check that each rank gets from these functions what the script gets."""
    node = dsm.attach()
    for function in functions:
        found = node.parallel_for(node.size, lambda _, given: given(), function)
        assert found == [function()] * node.size, (function, found)


def refused(pattern):
    return pytest.raises(dsm.UsageError, match=pattern)


def private_mib():
    return int(re.search(r"RssAnon:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())[1]) // 1024
