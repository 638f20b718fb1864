"""The C files form no circles, and the signal handler calls only async-signal-safe functions."""

from __future__ import annotations

import re
from graphlib import CycleError, TopologicalSorter

import pytest

from helpers.c_source import FILES, HEADERS, NATIVE, exports, functions, mentions

FUNCTIONS = [function for path in FILES for function in functions(path)]
#: Functions by (file, name).  Those that are not static are also listed by name alone.
KNOWN = {(function.file, function.name): function for function in FUNCTIONS}
KNOWN |= {function.name: function for function in FUNCTIONS if not function.static}
INLINE = {function.name for path in HEADERS for function in functions(path)}

#: Signal-safe functions may call each other, functions listed in signal-safety(7), ...
LISTED = {
    "clock_gettime", "getpid", "memcpy", "memmove", "memset", "poll", "pthread_self", "pthread_sigmask",
    "sigaction", "sigaddset", "sigemptyset", "sigfillset", "strlen", "write", "fcntl", "fstat", "getsockopt",
    "lseek", "sigdelset", "siglongjmp", "signal", "sigprocmask", "sigismember", "raise", "open", "close",
    "send", "recv",
}  # fmt: skip
#: ... functions of libc that only make a system call or compute something, ...
SYSTEM_CALLS = {
    "madvise", "mincore", "mmap", "mprotect", "mremap", "munmap", "nanosleep", "sched_getcpu",
    "sched_getscheduler", "sched_yield",
    "S_ISFIFO", "S_ISSOCK", "sigorset", "sigsetjmp", "syscall", "timerfd_settime",
}  # fmt: skip
#: ... and Python's own signal handler.  Calls through fields, as of `dsm_python`, are not checked.
POINTERS = {"python_handler"}
#: Macros and builtins for atomics and bits.
INTRINSIC = re.compile(
    r"UINT64_C|offsetof|_Alignas|(load|store|add|fence)_(relaxed|acquire|release|ordered|once)|atomic_\w+|__\w+"
)


def called(function):
    """Yield the names that a function calls, each with its `Function`, or None if it is not one of ours."""
    for name in function.calls:
        yield name, KNOWN.get((function.file, name)) or KNOWN.get(name)


@pytest.fixture(scope="module")
def uses():
    """For each file, the other files whose functions or variables it uses."""
    homes = {name: path.name for path in FILES for name in exports(path)}
    assert {"dsm_worker", "dsm_python", "dsm_libc_replacements", "dsm_handle_fault"} <= homes.keys()
    return {path.name: {homes[it] for it in mentions(path) if it in homes} - {path.name} for path in FILES}


def test_files_use_each_other_without_circles(uses):
    assert len(uses) == len(FILES), "two files have the same name"
    assert sum(map(len, uses.values())) > 20, "no uses were found in the files"
    try:
        TopologicalSorter(uses).prepare()
    except CycleError as error:
        raise AssertionError(f"these files use each other: {' -> '.join(error.args[1][::-1])}") from None


def test_worker_h_lists_each_file_after_those_that_it_uses(uses):
    listed = re.findall(r"^ \*   (\w+\.c) ", (NATIVE / "worker/worker.h").read_text(), re.MULTILINE)
    assert {path.name for path in FILES if path.is_relative_to(NATIVE / "worker")} <= set(listed)
    assert set(listed) <= uses.keys()
    for position, name in enumerate(listed):
        assert uses[name] <= set(listed[:position]), f"{name} uses files that worker.h lists after it"


def test_signal_safe_functions_call_only_safe_functions():
    handler = functions(NATIVE / "worker/signal_safe/handler.c")
    assert handler and all(function.signal_safe for function in handler)
    wrong = set()
    allowed = LISTED | SYSTEM_CALLS | POINTERS | INLINE
    for function in FUNCTIONS:
        for name, other in called(function) if function.signal_safe else ():
            if not (other.signal_safe if other else name in allowed or INTRINSIC.fullmatch(name)):
                wrong.add(f"{function.file}: {function.name} calls {name}")
    assert wrong == set()


def test_a_path_shows_which_process_runs_a_file_and_whether_a_signal_handler_does():
    for path in FILES:
        process, *folders = path.relative_to(NATIVE).parts
        assert process in ("worker", "manager", "common"), path
        assert any(it.signal_safe for it in functions(path)) == ("signal_safe" in folders), path
        assert set(re.findall(r'#include "(\w+)/', path.read_text())) <= {process, "common"}, path


def test_declarations_are_marked_like_their_functions():
    text = (NATIVE / "worker/worker.h").read_text() + (NATIVE / "common/signal_safe/os.h").read_text()
    for mark, name in re.findall(r"^(SIGNAL_SAFE )?[\w ]+[ *](dsm_\w+)\(", text, re.MULTILINE):
        if name in KNOWN:
            assert bool(mark) == KNOWN[name].signal_safe, name
