"""Compiles the C programs of the benchmarks, which are not part of the shim."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from dsm.errors import UsageError


@contextlib.contextmanager
def compiled(name: str, *options: str) -> Iterator[Path]:
    """Compile a C file of this package into a temporary directory, and yield the path of the result.

    Raises
    ------
    UsageError
        There is no working C compiler.
    """
    source = Path(__file__).with_name(name)
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as folder:
        result = Path(folder, source.stem)
        command = [
            *shlex.split(os.environ.get("CC") or "cc"),
            "-O2",
            str(source),
            "-o",
            str(result),
            *options,
        ]
        try:
            subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            reason = getattr(error, "stderr", None) or error
            raise UsageError(f"cannot compile {name}: {reason}. Install a C compiler, or set CC") from None
        yield result
