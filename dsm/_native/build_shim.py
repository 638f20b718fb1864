"""Build the shim: the cffi extension `dsm._native._shim`, from the C files below this directory.

setuptools uses `ffibuilder`.  Run this file as a program to build the extension in place, for a source tree
that is not installed.
"""

import os
import re
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
#: The headers that declare what Python uses.
HEADERS = (
    "common/barriers.h",
    "manager/sync/records.h",
    "shim.h",
    "worker/numpy.h",
    "worker/elements.h",
    "worker/c_api.h",
    "manager/diffs/diff.h",
    "manager/node_sets.h",
    "manager/placement.h",
    "manager/sequential/sequential.h",
    "manager/predictor/read_ahead.h",
    "manager/predictor/predictor.h",
    "manager/commands.h",
    "manager/sequential/page_driver.h",
    "manager/allowance.h",
    "manager/tls.h",
    "manager/watchdog.h",
    "common/process.h",
    "worker/signal_safe/access.h",
    "common/values.h",
    "common/rows.h",
    "common/waits.h",
    "common/races.h",
    "manager/updates/updates.h",
)
#: The inline functions that Python calls.  cffi cannot read their definitions.
_INLINE = (
    "_Bool dsm_call_releases(uint32_t op, uint64_t c);"
    "_Bool dsm_call_acquires(uint32_t op, uint64_t c);"
    "_Bool dsm_call_blocks(uint32_t op);"
    "_Bool dsm_call_ends_early(uint32_t op);"
)
#: Python functions that C calls.
_CALLBACKS = (
    'extern "Python" _Bool dsm_prepare_frames(struct dsm_update_region *, uint64_t, uint64_t, _Bool);'
    'extern "Python" _Bool dsm_perform_in_python(struct dsm_sequential *, const struct dsm_effect *);'
)


def declarations() -> str:
    """Return the text of `HEADERS` without comments and preprocessor lines, which cffi cannot read."""
    text = "".join((HERE / name).read_text() for name in HEADERS)
    text = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    return re.sub(r"^#.*$", "", text, flags=re.MULTILINE) + _INLINE + _CALLBACKS


def link_time_flags() -> list[str]:
    """Return the flags for link-time optimization, or none if the compiler rejects them."""
    flags = [
        "-flto",
        "-flto-partition=one",  # needs no parallel jobs
        "-ffat-lto-objects",  # also work with a linker that lacks GCC's plugin
        "-fno-strict-aliasing",  # inlining exposes the pointer casts between files
    ]
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    if not shutil.which(compiler[0]):
        return []
    with tempfile.TemporaryDirectory() as scratch:
        command = [*compiler, *flags, "-shared", "-xc", os.devnull, "-o", f"{scratch}/empty.so"]
        return [] if subprocess.run(command, capture_output=True, check=False).returncode else flags


def builder(base: Path) -> FFI:
    """Return the cffi builder for the extension, with paths relative to `base`."""
    ffi = FFI()
    ffi.cdef(declarations())
    here = base / HERE.relative_to(ROOT)
    # Sorted, for reproducible builds; an interrupted build may have left _shim.c.
    names = sorted(path.relative_to(HERE) for path in HERE.rglob("*.c") if path.name != "_shim.c")
    optimization = ["-O2", *link_time_flags()]
    ffi.set_source(
        "dsm._native._shim",
        "\n".join(f'#include "{name}"' for name in HEADERS),
        sources=[(here / name).as_posix() for name in names],
        depends=[(here / path.relative_to(HERE)).as_posix() for path in sorted(HERE.rglob("*.h"))],
        include_dirs=[here.as_posix()],
        define_macros=[("_GNU_SOURCE", None)],
        extra_compile_args=[
            "-std=c11",
            *optimization,
            "-g0",  # setuptools also passes the interpreter's flags, which usually include -g
            "-Wall",
            "-Wextra",
            "-Wno-unused-parameter",
            "-fvisibility=hidden",
        ],
        extra_link_args=[*optimization, "-s", "-Wl,-z,now"],  # redirect.c explains `-z now`
        libraries=["pthread", "dl", "rt"],
    )
    return ffi


#: For setuptools, which runs in the project's root and needs relative paths.
ffibuilder = builder(Path())


def build_in_place() -> None:
    """Compile in a temporary directory and copy only the extension here."""
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)  # in the root, an old setuptools may fail on pyproject.toml
        built = Path(builder(ROOT).compile(tmpdir=scratch, verbose=False))
        target = HERE / "_shim.abi3.so"  # as setup.py names it, so that neither build hides the other
        temporary = target.with_suffix(".new")
        shutil.copy2(built, temporary)
        temporary.replace(target)  # do not overwrite it: a running process may have it mapped
        os.chdir(ROOT)


if __name__ == "__main__":
    build_in_place()
