"""Mutants that replace text in the C code of the protocols, which is then compiled."""

from __future__ import annotations

import atexit
import ctypes
import functools
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from dsm import _native
from dsm._native import ffi, lib

_NATIVE = Path(_native.__file__).parent
_FOLDERS = ("updates", "sequential", "predictor")
_FILES = sorted(it for folder in _FOLDERS for it in _NATIVE.glob(f"manager/{folder}/*.c"))
_FILES = [it for it in _FILES if it.name not in ("driver.c", "page_driver.c", "payloads.c", "unlocks.c")]
_FILES += [
    _NATIVE / it
    for it in (
        "manager/diffs/diff.c",
        "common/signal_safe/os.c",
        "manager/races/changes.c",
        "manager/node_sets.c",
        "manager/placement.c",
    )
]
#: A simulated region has no tables, in which a manager would count its traffic, and no remote stores.
_STUBS = "void dsm_count_moved(void *tables, unsigned long bytes, _Bool is_requested) {}"
_STUBS += "void dsm_pieces_copy(void) {}"
_COMPILER = ["cc", "-std=c11", "-D_GNU_SOURCE", "-DDSM_PLAIN", "-w", "-fPIC", f"-I{_NATIVE}"]
# The mutants stay loaded, and would use up the process's few bytes of static thread-local storage.
_COMPILER += ["-Dtls_model(model)=unused"]


@functools.cache
def _folder():
    folder = tempfile.TemporaryDirectory(prefix="dsm-mutants-")
    atexit.register(folder.cleanup)
    return Path(folder.name)


@functools.cache
def _object_file(source):
    target = _folder() / f"{hash(source):x}.o"
    subprocess.run([*_COMPILER, "-c", "-o", target, "-xc", "-"], input=source, text=True, check=True)
    return target


@functools.cache
def _compiled(folder, changes):
    """Return an object like `lib`, with the functions of the changed protocol."""
    sources = {it: it.read_text() for it in _FILES}
    for old, new in zip(changes[::2], changes[1::2], strict=True):
        pattern = re.compile(r"\s+".join(map(re.escape, old.split())))
        is_searched = {it: it.parent.name == folder or it.parent.name not in _FOLDERS for it in _FILES}
        files = [it for it in _FILES if is_searched[it] for _ in pattern.findall(sources[it])]
        assert len(files) == 1, f"the protocol must contain this once, not {len(files)} times: {old}"
        sources[files[0]] = pattern.sub(new, sources[files[0]])
    objects = list(map(_object_file, (*sources.values(), _STUBS)))
    with tempfile.NamedTemporaryFile(dir=_folder(), suffix=".so") as library:
        subprocess.run([*_COMPILER, "-shared", "-Wl,-Bsymbolic", "-o", library.name, *objects], check=True)
        loaded = ctypes.CDLL(library.name)
    functions = {name: getattr(lib, name) for name in dir(lib)}
    for name in (name for name in functions if hasattr(loaded, name)):
        address = ctypes.cast(getattr(loaded, name), ctypes.c_void_p).value
        functions[name] = ffi.cast(ffi.typeof(ffi.addressof(lib, name)), address)
    return SimpleNamespace(**functions)


@contextmanager
def changed_sources(folder, changes):
    """Let the protocols and the simulator call changed code.

    `changes` alternates between an old text in ``manager/FOLDER`` and its replacement, in which ``\\g<0>``
    stands for the old text.
    """
    users = [it for name, it in sys.modules.items() if name.startswith(("dsm.protocol.", "simulator."))]
    with ExitStack() as patches:
        for module in users:
            if vars(module).get("lib") is lib and module.__name__ != __name__:
                patches.enter_context(mock.patch.object(module, "lib", _compiled(folder, changes)))
        yield
