"""The floors: every file imports only from floors below its own, or from its own package.

Reads the imports with `ast`, also those inside functions and under TYPE_CHECKING.
"""

import ast
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

#: Package or module: its floor.  The longest matching name decides.
FLOORS = {
    "dsm.errors": 0,
    "dsm.base.types": 0,
    "dsm.base.limits": 0,
    "dsm.base.settings": 0,
    "dsm.base.version": 0,
    "dsm.system.processes.interpreter": 0,
    "dsm.system.processes.proc": 0,
    "dsm.system.processes.cpu_binding": 0,
    "dsm.system.capacity": 0,
    "dsm.base.units": 0,
    "dsm.protocol.vector_time": 0,
    "dsm.base.heap_properties": 0,
    "dsm.base.arguments": 0.5,
    "dsm.base.masks": 0.5,
    "dsm.base.dtypes": 0.75,
    "dsm.protocol.wire": 1,
    "dsm.protocol.coherence": 1,
    "dsm.protocol.replication": 1,
    "dsm.protocol.replication.pages": 1,
    "dsm.protocol.sync": 1,
    "dsm.protocol.memory": 1,
    "dsm.protocol.store": 1,
    "dsm.system.network.interfaces": 2,
    "dsm.system.network.sockets": 2,
    "dsm.system.processes.signal_mask": 2,
    "dsm.system.libc": 1.9,
    "dsm.system.processes.fork_hooks": 2,
    "dsm.system.files.spill": 2,
    "dsm._native": 2,
    "dsm.system.backports": 2,
    "dsm.system.log": 2,
    "dsm.system.processes.manager_process": 2,
    "dsm.system.processes.parent_death": 2,
    "dsm.system.loop": 2,
    "dsm.system.etcd.client": 2,
    "dsm.system.files": 2,
    "dsm.inspection": 2,
    "dsm.system.callbacks": 2.5,
    "dsm.system.tls": 2.5,
    "dsm.system.join_token": 2.75,
    "dsm.manager": 3,
    "dsm.store": 3,
    "dsm.store.objects": 3.5,
    "dsm.worker": 4,
    "dsm.client": 4,
    "dsm": 4.5,
    "dsm.worker.elastic": 4.75,
    "dsm.dask": 5,
    "dsm.ray": 5,
    "dsm.cli": 5,
    "dsm.cli.launch": 5,
    "dsm.server": 5,
    "dsm.cli.bench": 5,
    "dsm.testing": 5,
    "dsm.cli.dashboard": 5.5,
    "dsm.__main__": 6,
}
#: What a package must not import although it lies below: it must not know of it.
UNKNOWN_TO = {
    "dsm._native": (
        "dsm.protocol.wire",
        "dsm.protocol.coherence",
        "dsm.protocol.sync",
        "dsm.protocol.memory",
    ),
    "dsm.worker": ("dsm.manager",),
    # A client of the lease service needs neither shim nor node.
    "dsm.client": ("dsm._native", "dsm.manager", "dsm.worker"),
    "dsm": ("dsm.manager",),
    "dsm.cli.launch": ("dsm.manager", "dsm.worker"),
}
#: Neighbours on one floor that are known nevertheless, and why.
SIDEWAYS = {
    "dsm.base.settings": ("dsm.errors", "dsm.base.limits", "dsm.base.units"),
    # `dsm.Server` is of the user's API, though it is a door: loaded when it is first used.
    "dsm": ("dsm.server",),
    # What is written wrong is the caller's fault.
    "dsm.base.units": ("dsm.errors",),
    # What is written wrong in the environment or a file is the caller's fault, too.
    "dsm.base.heap_properties": ("dsm.errors", "dsm.base.limits", "dsm.base.types", "dsm.base.units"),
    # The tables of messages and of calls are vocabulary: they import nothing of ours but floor 0.
    "dsm.protocol.wire": ("dsm.protocol.coherence.messages",),
    "dsm.protocol.replication.pages": (
        "dsm.protocol.coherence.*",
        "dsm.protocol.replication.replicator",
        "dsm.protocol.wire.page_backups",
        "dsm.protocol.wire.companies",
    ),
    "dsm.protocol.replication": ("dsm.protocol.wire.companies",),
    "dsm.protocol.sync": (
        "dsm.protocol.replication.replicator",
        "dsm.protocol.wire.companies",
        "dsm.protocol.wire.calls",
    ),
    "dsm.protocol.store": (
        "dsm.protocol.wire.store.framing",
        "dsm.protocol.wire.store.pages",
        "dsm.protocol.wire.store.objects",
        "dsm.protocol.wire.monitoring.status",
        "dsm.protocol.wire.companies",
        "dsm.protocol.replication.journal",
        "dsm.protocol.replication.ledger",
        "dsm.protocol.replication.replicator",
    ),
    # A benchmark measures clusters, and starts them as the users' own tests do.
    "dsm.cli.bench": ("dsm.testing", "dsm.testing.*"),
    # A signal has the name by which `dsm run` calls it, and a private etcd starts in the same way.
    "dsm.testing": ("dsm.system.processes.children", "dsm.system.etcd.server"),
}
#: Libraries with which floor 1 would no longer be pure.
IMPURE = {
    "asyncio", "cffi", "concurrent", "ctypes", "fcntl", "mmap", "multiprocessing", "queue", "random",
    "select", "selectors", "signal", "socket", "ssl", "subprocess", "threading", "time", "uuid",
}  # fmt: skip
#: Required dependencies; everything else must be the standard library's (extras are imported by doors).
REQUIRED = {"cffi", "msgspec", "numpy"}


def _modules():
    for path in sorted((ROOT / "dsm").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        yield path, ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def _imports(path, module):
    """Yield the full names that the file imports; ``from x import y`` gives x.y (or x if y is no module)."""
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(path.read_text(), str(path))):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                above = package.split(".")[: len(package.split(".")) - node.level + 1]
                base = ".".join([*above, base] if base else above)
            for alias in node.names:
                name = f"{base}.{alias.name}"
                where = ROOT / name.replace(".", "/")
                is_module = where.with_suffix(".py").exists() or where.is_dir() or alias.name == "_shim"
                yield node.lineno, name if is_module else base


def _home(module):
    """Return the entry of FLOORS that `module` belongs to."""
    while module not in FLOORS:
        module = module.rpartition(".")[0]
    return module


def _wrong(module, imported):
    """Return what is wrong with `module` importing `imported`, or nothing."""
    home, other = _home(module), _home(imported)
    hidden = [
        name
        for knower, names in UNKNOWN_TO.items()
        if _within(module, knower) and (knower != "dsm" or home == "dsm")
        for name in names
    ]
    if any(_within(imported, name) for name in hidden):
        return f"{module} must not know {imported}"
    is_known = any(fnmatch(imported, pattern) for pattern in SIDEWAYS.get(home, ()))
    if home == other or FLOORS[other] < FLOORS[home] or is_known:
        return None
    return f"{module} (floor {FLOORS[home]}) imports {imported} (floor {FLOORS[other]})"


def _within(name, package):
    return name == package or name.startswith(package + ".")


MODULES = dict((module, path) for path, module in _modules())


@pytest.mark.parametrize("module", MODULES)
def test_imports_go_downward(module):
    wrong = []
    for line, imported in _imports(MODULES[module], module):
        if _within(imported, "dsm"):
            complaint = _wrong(module, imported)
            if complaint:
                wrong.append(f"line {line}: {complaint}")
    assert not wrong, "\n".join(wrong)


def test_the_simulator_drives_the_pure_protocol_alone():
    """The exceptions run the manager's coordinator, and the decisions of its short path and its plans."""
    above = {
        f"{path.name}: {imported}"
        for path in (ROOT / "tests" / "simulator").glob("**/*.py")
        if not path.name.startswith("test_")
        and not {"metadata", "short", "plans"} & {path.stem, path.parent.name}
        for _, imported in _imports(path, "")
        if _within(imported, "dsm") and FLOORS[_home(imported)] > 1
    }
    assert above == set()


def test_neighbours_that_are_known_know_floor_0_only():
    for name in ("dsm.protocol.coherence.messages", "dsm.protocol.wire.calls"):
        ours = {other for _, other in _imports(MODULES[name], name) if _within(other, "dsm")}
        assert all(FLOORS[_home(other)] == 0 for other in ours)


@pytest.mark.parametrize(
    "module",
    [name for name in MODULES if FLOORS[_home(name)] <= 1]
    + ["dsm.manager.metadata.election", "dsm.manager.metadata.journal"],
)
def test_the_protocol_is_pure(module):
    found = {name.partition(".")[0] for _, name in _imports(MODULES[module], module)}
    assert not found & IMPURE


def test_every_package_has_a_floor():
    packages = {".".join(module.split(".")[:2]) for module in MODULES}
    assert packages <= set(FLOORS), "give a new package or module its floor in FLOORS"


def test_required_dependencies_are_all_that_is_imported():
    foreign = {}
    for module, path in MODULES.items():
        for line, imported in _imports(path, module):
            top = imported.partition(".")[0]
            if (
                top not in sys.stdlib_module_names
                and top not in REQUIRED | {"dsm"}
                and FLOORS[_home(module)] < 5
                and (module, top) != ("dsm.system.tls.certificates", "cryptography")  # the extra dsm[tls]
            ):
                foreign[f"{path.name}:{line}"] = top
    assert foreign == {}


@pytest.mark.parametrize(
    ("module", "imported"),
    [
        ("dsm.errors", "dsm.base.limits"),
        ("dsm.protocol.wire.header", "dsm._native"),
        ("dsm._native", "dsm.protocol.wire"),
        ("dsm.protocol.coherence.engine", "dsm.system.loop"),
        ("dsm.worker.attach", "dsm.manager.workers.session"),
        ("dsm", "dsm.manager"),
        ("dsm.worker.attach", "dsm"),
        ("dsm.cli", "dsm.cli.launch"),
        ("dsm.cli.launch.job", "dsm.cli.bench"),
        ("dsm.cli.launch.job", "dsm.testing.cluster"),
        ("dsm.protocol.sync.lock", "dsm.protocol.wire.header"),
    ],
)
def test_the_checker_refuses(module, imported):
    assert _wrong(module, imported)


@pytest.mark.parametrize(
    ("module", "imported"),
    [
        ("dsm.protocol.wire.header", "dsm.protocol.wire.calls"),
        ("dsm.protocol.wire.header", "dsm.errors"),
        ("dsm.manager.peers.link", "dsm.system.loop"),
        ("dsm", "dsm.worker"),
        ("dsm.worker.attach", "dsm._native"),
        ("dsm.cli.bench.harness.rows", "dsm"),
        ("dsm.__main__", "dsm.cli"),
        ("dsm.testing.cluster", "dsm.manager"),
    ],
)
def test_the_checker_allows(module, imported):
    assert _wrong(module, imported) is None
