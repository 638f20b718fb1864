"""The C files compile without warnings, and the shim exports nothing but its module."""

from __future__ import annotations

import subprocess

import pytest

from dsm._native import _shim
from helpers.c_source import FILES, HEADERS, NATIVE


@pytest.mark.timeout(300)  # it computes for up to a minute
def test_every_file_compiles_without_a_warning(tmp_path):
    flags = ["-std=c11", "-O2", "-Wall", "-Wextra", "-Werror", "-Wshadow", "-Wvla", "-c", "-D_GNU_SOURCE"]
    subprocess.run(["gcc", *flags, f"-I{NATIVE}", *FILES], check=True, cwd=tmp_path)


def test_nothing_but_the_module_is_exported():
    library = _shim.__file__
    listed = subprocess.run(
        ["nm", "-D", "--defined-only", library], check=True, capture_output=True, text=True
    )
    assert [line.split()[2] for line in listed.stdout.splitlines()] in (
        ["PyInit__shim"],
        ["_cffi_pypyinit__shim", "PyInit__shim"],
    )


def test_files_are_short_enough_to_read():
    for path in [*FILES, *HEADERS]:
        lines = path.read_text().splitlines()
        assert len(lines) <= 600, path
        assert all(len(line) <= 120 for line in lines), path
