"""There are no import circles, and no two classes have the same name."""

import ast
import functools
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
#: Package -> the folder that contains it.
TREES = {"dsm": ROOT, "simulator": ROOT / "tests", "chaos": ROOT / "tests"}


@functools.cache
def _modules(package):
    """Return the parsed modules of a package by their full names."""
    root = TREES[package]
    modules = {}
    for path in sorted((root / package).rglob("*.py")):
        name = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        modules[name] = (path.name == "__init__.py", ast.parse(path.read_text(), str(path)))
    return modules


def _imported(name, is_package, tree, modules):
    """Return the modules that `name` imports, also inside functions and under TYPE_CHECKING."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parts = name.split(".")
                parts = parts[: len(parts) - node.level + is_package]
                base = ".".join([*parts, base] if base else parts)
            for alias in node.names:
                submodule = f"{base}.{alias.name}"
                found.add(submodule if submodule in modules else base)
    return found & set(modules)


def _circles(graph):
    """Return the sets of modules that can reach each other (Tarjan's strongly connected components)."""
    order, low, stack, circles = {}, {}, [], []

    def visit(name):
        order[name] = low[name] = len(order)
        stack.append(name)
        for other in sorted(graph[name]):
            if other not in order:
                visit(other)
                low[name] = min(low[name], low[other])
            elif other in stack:
                low[name] = min(low[name], order[other])
        if low[name] == order[name]:
            circle = stack[stack.index(name) :]
            del stack[-len(circle) :]
            if len(circle) > 1 or name in graph[name]:
                circles.append(sorted(circle))

    for name in graph:
        if name not in order:
            visit(name)
    return circles


@pytest.mark.parametrize("package", TREES)
def test_there_are_no_import_circles(package):
    modules = _modules(package)
    assert len(modules) > 5
    graph = {name: _imported(name, *parsed, modules) for name, parsed in modules.items()}
    assert _circles(graph) == []


def test_a_circle_is_found():
    assert _circles({"a": {"b"}, "b": {"c"}, "c": {"b"}, "d": set()}) == [["b", "c"]]


def test_every_class_has_a_name_of_its_own():
    places = defaultdict(list)
    for package in TREES:
        for module, (_, tree) in _modules(package).items():
            for node in ast.walk(tree):
                if isinstance(node, ast.ClassDef):
                    places[node.name].append(module)
    assert {name: where for name, where in places.items() if len(where) > 1} == {}
