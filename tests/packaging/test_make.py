"""`make` names missing packages in one line before it changes anything."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: Programs that make and its check need.
TOOLS = ("sh", "bash", "make", "sed", "rm", "touch", "printf", "cat", "expand")


@pytest.fixture
def bare(tmp_path):
    """Return a function that runs `make setup` where only TOOLS are installed, and returns the error."""
    tree, programs = tmp_path / "tree", tmp_path / "bin"
    (tree / ".ci").mkdir(parents=True)
    programs.mkdir()
    for name in ("Makefile", "pyproject.toml", "setup.py", ".ci/prerequisites.sh"):
        shutil.copy(ROOT / name, tree / name)
    for tool in TOOLS:
        (programs / tool).symlink_to(shutil.which(tool))

    def make(**scripts):
        for name, text in scripts.items():
            (programs / name).write_text(f"#!/bin/sh\n{text}\n")
            (programs / name).chmod(0o755)
        done = subprocess.run(
            ["make", "setup"],
            cwd=tree,
            env={"PATH": str(programs)},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode != 0
        assert not (tree / ".venv").exists()
        lines = (done.stdout + done.stderr).splitlines()
        assert len(lines) == 1, lines
        return lines[0]

    make.headers = tmp_path / "include"
    make.headers.mkdir()
    return make


def _python(include, ensurepip=True, version="3.14"):
    return f"""case "$*" in
*ensurepip*) exit {0 if ensurepip else 1};;
*get_path*) echo {include};;
*print*) echo {version};;
*version_info*) exit {int(version == "3.13")};;
esac"""


def test_no_python(bare):
    error = bare()
    assert "dsm needs Python 3.14 or newer, but python3 is missing" in error
    assert "apt-get" not in error  # it may install an older one


def test_all_packages_are_missing(bare):
    error = bare(python3=_python(bare.headers, ensurepip=False))
    assert error.endswith("apt-get install python3.14-venv python3.14-dev gcc.  Stop.")


def test_no_compiler(bare):
    (bare.headers / "Python.h").touch()
    assert bare(python3=_python(bare.headers)).endswith("(gcc). Install with: apt-get install gcc.  Stop.")


def test_no_headers(bare):
    error = bare(python3=_python(bare.headers), gcc="cat >/dev/null")
    assert error.endswith("apt-get install python3.14-dev.  Stop.")


def test_no_venv(bare):
    (bare.headers / "Python.h").touch()
    error = bare(python3=_python(bare.headers, ensurepip=False), gcc="cat >/dev/null")
    assert error.endswith("apt-get install python3.14-venv.  Stop.")


def test_no_c_library(bare):
    (bare.headers / "Python.h").touch()
    assert bare(python3=_python(bare.headers), gcc="exit 1").endswith("apt-get install libc6-dev.  Stop.")


def test_python_too_old(bare):
    error = bare(python3=_python(bare.headers, version="3.13"), gcc="cat >/dev/null")
    assert "dsm needs Python 3.14 or newer, but python3 is 3.13" in error
    assert "PYTHON=" in error and "apt-get" not in error


def test_no_file_depends_on_this_machine():
    for name in (
        "Makefile",
        "pyproject.toml",
        "setup.py",
        ".ci/prerequisites.sh",
        ".ci/as-user",
        ".ci/run",
        ".ci/with-python",
    ):
        text = (ROOT / name).read_text()
        assert not re.search(r"\bhttp", text)
        assert "index-url" not in text and os.path.expanduser("~") not in text
