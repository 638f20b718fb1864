"""Creates memory cgroups (v1 or v2) below this process's own, for tests and benchmarks."""

import contextlib
import uuid
from pathlib import Path

from dsm.errors import LimitError
from dsm.system.capacity import memory_cgroups


def create_cgroup(size: int) -> Path:
    """Return the directory of a new cgroup with `size` bytes and no swap.  The caller removes it.

    Raises
    ------
    LimitError
        This process cannot create such a cgroup.
    """
    parent = next(memory_cgroups(), None)
    if parent is None:
        raise LimitError("no memory cgroup is mounted")
    path = Path(parent, f"dsm-test-{uuid.uuid4().hex}")
    try:
        path.mkdir()
    except OSError as error:
        raise LimitError(f"cannot create a cgroup in {parent}: {error.strerror}") from None
    is_v1 = (path / "memory.limit_in_bytes").exists()
    limit, swap = ("limit_in_bytes", "swappiness") if is_v1 else ("max", "swap.max")
    try:
        (path / f"memory.{limit}").write_text(str(size))
    except OSError:
        path.rmdir()
        raise LimitError(f"{parent} does not delegate the memory controller to its children") from None
    with contextlib.suppress(OSError):  # the kernel may have no swap support
        (path / f"memory.{swap}").write_text("0")
    return path
