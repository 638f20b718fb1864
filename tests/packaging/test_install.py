"""The package can be installed from a clone, in place, from a wheel and from an sdist.

Each test builds from a copy of the repository and installs into a new environment, without the network.  A
.pth file makes the libraries of the test environment (numpy, cffi, msgspec, setuptools) available there.
"""

import os
import platform
import shlex
import shutil
import subprocess
import sys
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

from dsm._native import _shim
from helpers.matrix import EVERYTHING

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
setuptools = pytest.importorskip("setuptools", minversion="77")  # installed by `make setup`

#: CFLAGS cannot turn optimization off, because the shim's own flags follow them.
UNOPTIMIZED = f'exec {os.environ.get("CC", "gcc")} "$@" -O0 -fno-lto -pipe'
#: Outputs the shim that is already built, for tests of where an installation puts it.
PREBUILT = f'while [ "$1" != -o ]; do shift || exit; done; exec cp {shlex.quote(_shim.__file__)} "$2"'

_TRY = """
import dsm, dsm._native
import dsm._native._shim as shim
from dsm.bench.jobs.programs import find_example
from importlib.metadata import version
from pathlib import Path
print(Path(dsm.__file__).parent, Path(shim.__file__).parent, version("dsm"), find_example("kmeans"))
"""


def _run(*command, cwd, **options):
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "DSM_"))}
    environment.update(PIP_NO_INDEX="1", PIP_NO_BUILD_ISOLATION="0", PIP_DISABLE_PIP_VERSION_CHECK="1")
    done = subprocess.run(
        list(map(str, command)),
        cwd=cwd,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        **options,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def sources(tmp_path):
    """A copy of the repository without built files, in a folder called dsm, as clones are."""
    ignored = shutil.ignore_patterns(
        ".venv", ".git", "build", "dist", "*.egg-info", "*.so", "__pycache__", ".*_cache", ".hypothesis"
    )
    copy = tmp_path / "dsm"
    shutil.copytree(ROOT, copy, ignore=ignored)
    (copy / "dsm" / "_native" / "_shim.c").unlink(missing_ok=True)
    return copy


@pytest.fixture
def python(tmp_path):
    """The interpreter of a new environment, which borrows pip and the dependencies from this one."""
    place = tmp_path / "environment"
    venv.create(place)
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    seen = str(Path(setuptools.__file__).parents[1])
    (place / "lib" / version / "site-packages" / "ours.pth").write_text(seen + "\n")
    return place / "bin" / "python"


@pytest.fixture
def use_compiler(tmp_path, monkeypatch):
    """A function that replaces the C compiler with a shell command, except in the full matrix."""

    def use(command):
        if not EVERYTHING:
            compiler = tmp_path / "compiler"
            compiler.write_text(f"#!/bin/sh\n{command}\n")
            compiler.chmod(0o755)
            monkeypatch.setenv("CC", str(compiler))

    return use


def _pip(python, *arguments, cwd):
    return _run(python, "-m", "pip", *arguments, cwd=cwd)


def _works(python, tmp_path):
    """Use the package and its shim once, and return their folders."""
    package, shim, version, example = _run(python, "-c", _TRY, cwd=tmp_path).split()
    usage = _run(python.parent / "dsm", "--help", cwd=tmp_path)
    assert "usage: dsm" in usage
    manual, examples = (Path(line.split(maxsplit=1)[1]) for line in usage.splitlines()[-2:])
    assert manual.is_file() and tmp_path in manual.parents
    assert Path(example) == examples / "kmeans.py"
    assert f"dsm {version}" in _run(python.parent / "dsm", "version", cwd=tmp_path)
    return Path(package), Path(shim)


@pytest.mark.skipif(not EVERYTHING, reason="builds the same wheel as the sdist; the full matrix runs it")
def test_install_from_the_sources(sources, python, tmp_path):
    _pip(python, "install", "--no-deps", "--no-compile", sources, cwd=tmp_path)
    package, shim = _works(python, tmp_path)
    assert python.parents[1] in package.parents
    assert shim == package / "_native"


def test_editable_install_is_found_next_to_the_clone(sources, python, use_compiler, tmp_path):
    use_compiler(PREBUILT)
    # Python searches tmp_path first, where the clone is a folder called dsm without an __init__.py.
    _pip(python, "install", "--no-deps", "--editable", sources, cwd=tmp_path)
    package, shim = _works(python, tmp_path)
    assert package == sources / "dsm"
    assert shim == package / "_native"
    (sources / "dsm" / "added.py").write_text("VALUE = 7\n")
    assert _run(python, "-c", "import dsm.added; print(dsm.added.VALUE)", cwd=tmp_path) == "7\n"


def test_a_wheel_builds_from_the_sdist_alone(sources, python, use_compiler, tmp_path):
    use_compiler(UNOPTIMIZED)
    build = "from setuptools.build_meta import build_sdist; import sys; build_sdist(sys.argv[1])"
    (tmp_path / "dist").mkdir()
    _run(python, "-c", build, tmp_path / "dist", cwd=sources)
    (sdist,) = (tmp_path / "dist").glob("dsm-*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    native = {str(path.relative_to(sources)) for path in sources.glob("dsm/_native/**/*.[ch]")}
    assert native - {"dsm/_native/_shim.c"} <= names
    assert {"LICENSE", "Makefile", "README.md", ".ci/prerequisites.sh", "examples/terrain.py"} <= names

    _pip(
        python, "wheel", "--no-deps", "--no-cache-dir", "--wheel-dir", tmp_path / "dist", sdist, cwd=tmp_path
    )
    (wheel,) = (tmp_path / "dist").glob("dsm-*.whl")
    assert wheel.name.endswith(f"-cp314-abi3-linux_{platform.machine()}.whl"), (
        "one wheel serves every CPython from 3.14 on"
    )
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        shim = archive.read("dsm/_native/_shim.abi3.so")
    sections = set(shim.split(b"\0"))
    assert b".dynsym" in sections, "the names of sections were not found"
    assert not sections & {b".debug_info", b".symtab"}, "the shim contains debug data"
    assert "dsm/py.typed" in names
    shipped = [sources / "README.md", *sources.glob("docs/**/*.md"), *sources.glob("examples/**/*.*")]
    assert {f"dsm/share/{path.relative_to(sources)}" for path in shipped} <= set(names)
    assert {"dsm/dashboard/static/index.html", "dsm/dashboard/static/main.js"} <= set(names)
    assert {"dsm/profiling/static/report.html", "dsm/profiling/static/theme.css"} <= set(names)
    assert not [
        name
        for name in names
        if (name.endswith((".c", ".h")) and "/bench/" not in name and "/examples/" not in name)
        or name.startswith(("tests", "examples"))
    ]
    _pip(python, "install", "--no-deps", "--no-compile", wheel, cwd=tmp_path)
    _works(python, tmp_path)


def test_the_shim_has_the_suffix_that_every_python_imports(sources, python, use_compiler, tmp_path):
    """Python 3.15 prefers a suffix that older versions do not know."""
    use_compiler(PREBUILT)
    build = f"""
import importlib.machinery, runpy, sys, sysconfig
importlib.machinery.EXTENSION_SUFFIXES.insert(1, ".abi3-x86_64-linux-gnu.so")
sysconfig.get_config_vars()["SOABI_PLATFORM"] = "x86_64-linux-gnu"
sys.argv = ["setup.py", "--quiet", "build_ext", "--build-lib", {str(tmp_path / "lib")!r}]
runpy.run_path("setup.py", run_name="__main__")
"""
    _run(python, "-c", build, cwd=sources)
    assert [path.name for path in (tmp_path / "lib").rglob("*.so")] == ["_shim.abi3.so"]
