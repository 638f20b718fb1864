"""Compiles the whole shim with ASan, UBSan and coverage, and adds hooks.c."""

from __future__ import annotations

import contextlib
import io
import os
import re
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cffi import FFI

from dsm._native import build_shim
from helpers.c_source import FILES, NATIVE

HERE = Path(__file__).parent
LIBRARY = "_shim.so"
PROCESSES = min(len(os.sched_getaffinity(0)), 8)
SANITIZE = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
_GCC = ["gcc", "-std=c11", "-D_GNU_SOURCE", "-fPIC", "-w", f"-I{NATIVE}", "-include", str(HERE / "hooks.h")]


def _declarations() -> str:
    hooks = re.sub(r"(?m)^#.*$", "", (HERE / "hooks.h").read_text())
    return build_shim.declarations() + hooks


def object_of(source: Path, folder: Path) -> Path:
    return folder / f"{source.parent.name}-{source.stem}.o"


def compile_file(source: Path, target: Path) -> None:
    """Compile without optimization, which is faster, and keeps every access and line."""
    subprocess.run([*_GCC, *SANITIZE, "-g1", "--coverage", "-c", source, "-o", target], check=True)


def _compile_bindings(folder: Path) -> None:
    ffi, source = FFI(), folder / "bindings.c"
    ffi.cdef(_declarations())
    ffi.set_source("dsm._native._shim", "\n".join(f'#include "{name}"' for name in build_shim.HEADERS))
    with contextlib.redirect_stdout(io.StringIO()):
        ffi.emit_c_code(str(source))
    python = f"-I{sysconfig.get_path('include')}"
    subprocess.run([*_GCC, python, "-c", source, "-o", folder / "bindings.o"], check=True)


def link(folder: Path) -> None:
    wrapped = set(re.findall(r"__wrap_(\w+)", (HERE / "hooks.c").read_text()))
    options = [*SANITIZE, "--coverage", *(f"-Wl,--wrap={name}" for name in wrapped), "-Wl,-Bsymbolic"]
    objects = sorted(folder.glob("*.o"))
    subprocess.run(["gcc", "-shared", *options, *objects, "-ldl", "-o", folder / LIBRARY], check=True)


def remove_text(folder: Path, source: Path, text: str) -> None:
    """Plant a bug in a library that `build` has written."""
    assert source.read_text().count(text) == 1
    (folder / "mutant.c").write_text(source.read_text().replace(text, ""))
    compile_file(folder / "mutant.c", object_of(source, folder))
    link(folder)


def build(folder: Path) -> None:
    """Write the library, and the files that gcov needs, into a folder."""
    with ThreadPoolExecutor(PROCESSES) as pool:
        jobs = [pool.submit(_compile_bindings, folder)]
        jobs += [pool.submit(compile_file, it, object_of(it, folder)) for it in [*FILES, HERE / "hooks.c"]]
        for job in jobs:
            job.result()
    link(folder)
