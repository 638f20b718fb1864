"""What a program can rely on in dsm's public interface, as plain data.

``python tests/released/interface.py > tests/released/VERSION.json`` records the interface of a release.
`test_released.py` checks that every recorded name, parameter and flag still exists.
"""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import sys

import dsm
import dsm.client
import dsm.errors
import dsm.server
import dsm.testing
import dsm.testing.cluster

MODULES = (dsm, dsm.client, dsm.errors, dsm.server, dsm.testing)


def _parameters(function):
    """Return name, kind and default of each parameter; None where there is no signature to read."""
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return None
    return [
        [each.name, each.kind.name, None if each.default is each.empty else repr(each.default)]
        for each in signature.parameters.values()
    ]


def _describe(value):
    if not inspect.isclass(value):
        return {"call": _parameters(value)} if callable(value) else {}
    ours = {name for base in value.__mro__ if base.__module__.startswith("dsm") for name in vars(base)}
    members = {}
    for name in sorted(ours):
        if not name.startswith("_") or name in ("__enter__", "__aenter__", "__iter__", "__len__"):
            member = inspect.getattr_static(value, name)
            function = getattr(value, name) if callable(getattr(value, name, None)) else None
            is_method = function is not None and not isinstance(member, property)
            members[name] = _parameters(function) if is_method else None
    described = {"members": members, "fields": sorted(getattr(value, "__annotations__", {}))}
    if issubclass(value, BaseException):
        described["bases"] = [base.__name__ for base in value.__mro__[1:-1]]
    return described


def _flags(*verb):
    text = subprocess.run(
        [sys.executable, "-P", "-m", "dsm", *verb, "--help"], capture_output=True, text=True, check=False
    ).stdout
    return sorted(set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", text)))


def describe():
    """Return modules with their names, members and parameters, and verbs with their flags."""
    names = {
        module.__name__: {name: _describe(getattr(module, name)) for name in _public(module)}
        for module in MODULES
    }
    names["dsm.testing.cluster"] = {"ManagerProcess": _describe(dsm.testing.cluster.ManagerProcess)}
    from dsm.cli import VERBS

    return {"modules": names, "verbs": {verb: _flags(verb) for verb in sorted(VERBS)}}


def _public(module):
    listed = getattr(module, "__all__", None)
    return sorted(
        listed
        or (
            name
            for name in vars(module)
            if not name.startswith("_")
            and getattr(getattr(module, name), "__module__", "") == module.__name__
        )
    )


if __name__ == "__main__":
    described = describe()
    for names in described["modules"].values():  # one line a name
        for name, value in names.items():
            names[name] = json.dumps(value, sort_keys=True)
    json.dump(described, sys.stdout, indent=1, sort_keys=True)
