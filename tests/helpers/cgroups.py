"""Run commands in a real memory cgroup, which is created below this process's own."""

import contextlib
import re
import subprocess
import uuid
from pathlib import Path

import pytest

from dsm.capacity import memory_cgroups
from helpers.waiting import wait_until


class MemoryCgroup:
    """A context manager for a cgroup with `size` bytes and no swap; skips the test if it cannot be made."""

    def __init__(self, size):
        parent = next(memory_cgroups(), None)
        if parent is None:
            pytest.skip("no memory cgroup is mounted")
        self._path = Path(parent, f"dsm-test-{uuid.uuid4().hex}")
        try:
            self._path.mkdir()
        except OSError as error:
            pytest.skip(f"cannot create a cgroup in {parent}: {error.strerror}")
        is_v1 = (self._path / "memory.limit_in_bytes").exists()
        limit, swap = ("limit_in_bytes", "swappiness") if is_v1 else ("max", "swap.max")
        self._events = self._path / ("memory.oom_control" if is_v1 else "memory.events")
        try:
            (self._path / f"memory.{limit}").write_text(str(size))
        except OSError:
            self._path.rmdir()
            pytest.skip(f"{parent} does not delegate the memory controller to its children")
        with contextlib.suppress(OSError):  # the kernel may have no swap support
            (self._path / f"memory.{swap}").write_text("0")

    @property
    def prefix(self):
        """The words that make a command run in this cgroup."""
        return ["/bin/sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._path / "cgroup.procs")]

    def run(self, command):
        """Run a command, and check that the kernel has killed no process."""
        done = subprocess.run([*self.prefix, *map(str, command)], capture_output=True, text=True)
        assert re.search(r"^oom_kill 0$", self._events.read_text(), re.M), f"out of memory: {done.stderr}"
        return done

    def __enter__(self):
        return self

    def __exit__(self, *_):
        def is_removed():
            with contextlib.suppress(OSError):  # busy until its last process has exited
                self._path.rmdir()
            return not self._path.exists()

        wait_until(is_removed, 30, "the cgroup is removed")
