"""Run commands in a real memory cgroup, which is created below this process's own."""

import contextlib
import re
import subprocess

import pytest

from dsm.errors import LimitError
from dsm.testing.cgroups import create_cgroup
from helpers.waiting import wait_until


class MemoryCgroup:
    """A context manager for a cgroup with `size` bytes and no swap; skips the test if it cannot be made."""

    def __init__(self, size):
        try:
            self._path = create_cgroup(size)
        except LimitError as error:
            pytest.skip(str(error))
        v1_events = self._path / "memory.oom_control"
        self._events = v1_events if v1_events.exists() else self._path / "memory.events"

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
