"""The processes that tests start: which are running, and what they are doing.

Each test sets a unique mark in its environment, which every process that it starts inherits.
"""

from __future__ import annotations

import os
from pathlib import Path

from dsm.system.processes import proc

#: Environment variable with the mark of the current test.
TEST_MARK = "DSM_TEST_MARK"
#: Environment variable with the mark of the whole run of pytest.
SESSION_MARK = "DSM_TEST_SESSION_MARK"
#: Seconds that processes, sockets and files have to disappear after a test.
END_S = 5.0


def all_processes_marked(name: str, value: str) -> list[int]:
    """Return the ids of all live processes that were started with ``name=value`` in their environment."""
    wanted = f"{name}={value}".encode()
    return [
        pid
        for pid in proc.processes()
        if wanted in proc._read(pid, "environ").split(b"\0") and proc.is_alive(pid)
    ]


def processes_marked(name: str, value: str) -> list[int]:
    """Return the running processes that were started with `name` = `value`, except this one."""
    return [pid for pid in all_processes_marked(name, value) if pid != os.getpid()]


def started_processes() -> list[int]:
    """Return the running processes that this test has started, directly or not."""
    return processes_marked(TEST_MARK, os.environ[TEST_MARK])


def started_managers() -> list[int]:
    """Return the managers, real or fake, that this test has started."""
    return [pid for pid in started_processes() if "--ready-fd" in proc.command_line(pid)]


def describe(pid: int) -> str:
    """Return ``pid: command line`` for a message."""
    return f"{pid}: {' '.join(proc.command_line(pid))[:200] or '(ended)'}"


def shared_memory_files() -> set[str]:
    """Return dsm's files in /dev/shm.  There should never be any."""
    return {entry for entry in os.listdir("/dev/shm") if "dsm" in entry}


def waits_in_futex(pid: int) -> bool:
    """Return whether the main thread of a process waits for its manager, in a page fault or a call.

    It sleeps on a futex that it shares with the manager.  The futexes of Python's own locks are private.
    """
    try:
        number, _, operation, *_ = Path(f"/proc/{pid}/task/{pid}/syscall").read_text().split()
    except OSError, ValueError:  # the process has ended, or is running
        return False
    return number == {"x86_64": "202", "aarch64": "98"}[os.uname().machine] and not int(operation, 16) & 0x80


def process_state(pid: int) -> str:
    """Return the letter of a process's state; T means stopped."""
    return proc.process_state(pid).letter
