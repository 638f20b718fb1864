"""Rules for imports that the contracts of import-linter in pyproject.toml cannot express."""

import sys
from graphlib import TopologicalSorter

import grimp
import pytest


@pytest.fixture(scope="module")
def imports():
    """The imports of each module, including those inside functions and under TYPE_CHECKING."""
    graph = grimp.build_graph("dsm", "simulator", "chaos", include_external_packages=True, cache_dir=None)
    return {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}


def test_there_are_no_import_cycles(imports):
    others = {module: imported - {module} for module, imported in imports.items()}
    assert "dsm.worker.node" in TopologicalSorter(others).static_order()


def test_the_simulator_drives_only_the_protocols(imports):
    """The exceptions run the manager's coordinator, history of writes and updates."""
    layers = {
        imported.replace(".services", "").split(".")[1]
        for module in imports
        if module.startswith("simulator.") and ".test_" not in module
        if not {"metadata", "races", "release", "updates"} & set(module.split("."))
        for imported in imports[module]
        if imported.startswith("dsm.")
    }
    assert layers == {"_native", "base", "errors", "protocol"}


def test_only_commands_and_plugins_import_extras(imports):
    exempt = ("dsm.cli", "dsm.dashboard", "dsm.bench", "dsm.dask", "dsm.ray")
    exempt += ("dsm.worker.compat.numba_groups",)  # numba loads it
    packages = {
        imported.partition(".")[0]
        for module in imports
        if module.startswith("dsm") and not module.startswith(exempt)
        for imported in imports[module]
    }
    assert packages - sys.stdlib_module_names == {
        "dsm",
        "cffi",
        "cloudpickle",
        "cryptography",
        "msgspec",
        "numpy",
        "threadpoolctl",
    }
