"""The C files have no call circles, and the signal handler calls only async-signal-safe functions."""

from __future__ import annotations

import re
from graphlib import CycleError, TopologicalSorter

from helpers.c_source import FILES, HEADERS, NATIVE, functions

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


def test_calls_between_files_have_no_circles():
    graph = {path.name: set() for path in FILES}
    for function in FUNCTIONS:
        graph[function.file] |= {other.file for _, other in called(function) if other} - {function.file}
    assert sum(map(len, graph.values())) > 20, "no calls were found in the files"
    try:
        order = list(TopologicalSorter(graph).static_order())
    except CycleError as error:
        raise AssertionError(f"these files call each other: {' -> '.join(error.args[1][::-1])}") from None
    listed = re.findall(r"^ \*   [\w/]*?(\w+\.c) ", (NATIVE / "worker/worker.h").read_text(), re.MULTILINE)
    assert set(listed) <= set(order)
    for position, name in enumerate(listed):
        below = set(listed[:position])
        assert graph[name] <= below, f"{name} calls files that worker.h lists after it"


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
