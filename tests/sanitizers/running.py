"""Starts the processes in which a sanitized shim runs."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dsm.system.processes.interpreter import search_path
from sanitizers.build import LIBRARY, PROCESSES

_ADDR_NO_RANDOMIZE = 0x40000
_personality = ctypes.CDLL(None).personality
_ASAN_OPTIONS = (
    "detect_leaks=0", "malloc_context_size=0", "quarantine_size_mb=16", "allocator_may_return_null=1",
    "handle_abort=1", "allocator_release_to_os_interval_ms=-1",
)  # fmt: skip


def python(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a Python that can load the library, and in which ASan knows the size of every object."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DSM_")} | {
        "LD_PRELOAD": subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip(),
        "ASAN_OPTIONS": ":".join(_ASAN_OPTIONS),
        "UBSAN_OPTIONS": "print_stacktrace=1",
        "PYTHONMALLOC": "malloc",
        "PYTHONHASHSEED": "0",
        "PYTHONPATH": search_path(),
        "OPENBLAS_NUM_THREADS": "1",
    }
    return subprocess.run(
        [sys.executable, *map(str, arguments)], env=environment, capture_output=True, text=True, check=False,
        preexec_fn=lambda: _personality(_ADDR_NO_RANDOMIZE),  # older sanitizers need fixed addresses
    )  # fmt: skip


def run_seeds(folder: Path, seeds: range) -> str:
    """Return the reports of the seeds that fail.  Each process stops at its first one."""
    shares = (seeds[first::PROCESSES] for first in range(min(PROCESSES, len(seeds))))
    with ThreadPoolExecutor(PROCESSES) as pool:
        runs = pool.map(lambda share: python("-m", "sanitizers.child", folder / LIBRARY, *share), shares)
        return "".join(f"{run.stderr}(status {run.returncode})\n" for run in runs if run.returncode)
