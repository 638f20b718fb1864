"""Decides which C code the seeds must reach.

The rules err on the side of demanding too much, so that a new parser cannot be forgotten:

* Every function of the manager and of ``common`` must run, unless `NO_PEER_BYTES` lists it.
* A *parser* cannot be listed, and all its lines must run.  It is recognized by its parameters, unless it
  sends them, or by reading from a socket.
* A worker's C code reads only from the descriptors in `LOCAL_READERS`.
"""

from __future__ import annotations

import re
from fnmatch import fnmatchcase

from helpers.c_source import FILES, NATIVE, functions

#: Why no bytes from a peer get there -> patterns for ``file:function``.
NO_PEER_BYTES = {
    "only workers call it": """
        common/cache.c:* common/cell.h:* common/signal_safe/local_barrier.c:collect_values *:futex_of
        *:dsm_seat_result *:dsm_seat_sleep *:dsm_disk_flags *:dsm_zero *:dsm_copy *:dsm_fetch_add
        *:dsm_compare_exchange
    """,
    "it wraps the operating system": """
        common/priority.c:* common/process.c:* common/signal_safe/os.[ch]:* common/signal_safe/huge.c:*
    """,
    "it reads what this node's workers have recorded": """
        common/signal_safe/totals.[ch]:* manager/drain.c:* *:dsm_worker_waits *:found_use *:end_probe
        *:dsm_end_probe *:dsm_take_moved
    """,
    "it guesses from this node's faults, and gets only pages that checks.c has accepted": """
        manager/predictor/*:* *:dsm_path_ask_advice *:wake_dormant
    """,
    "it orders the calls of this node's threads": """
        manager/updates/unlocks.c:* *:dsm_path_parked *:dsm_path_drop_parked *:dsm_path_wait_number
        *:dsm_path_report_call *:dsm_digest_changes *:digest_twin *:dsm_worker_left *:dsm_call_acquires
    """,
    "it reports or configures this node's own state": """
        *:dsm_subscribers_of *:dsm_count_subscribers *:dsm_blocker_of *:dsm_set_refusal *:dsm_slab_flags_at
        *:dsm_set_on_disk *:dsm_allow_huge *:dsm_watchdog_feed *:dsm_set_retired *:dsm_retired_flags
        manager/links.c:fail
    """,
    "it frees memory at the end": """
        *:dsm_control_block_remove *:dsm_allowance_free *:dsm_page_driver_free *:dsm_records_free
        *:dsm_barriers_free *:dsm_update_driver_free *:dsm_updates_free *:dsm_free_twins
        *:dsm_sequential_free *:dsm_record_free_lists *:dsm_awaited_commands_free
    """,
}
#: Parsers that must run, but have lines that need a death or a race at one moment.  The simulator has those.
_RARE_LINES = {
    "manager/updates/updates.c:is_abandoned",
    "manager/updates/subscriber.c:dsm_on_data",
    *(f"manager/updates/directory.c:{name}" for name in ("resume", "dsm_on_join", "dsm_on_request")),
}
#: These run only on processors that have the instructions.
_OPTIONAL = "manager/diffs/*.h:*_avx* manager/diffs/*.h:*_masked manager/diffs/*.h:dsm_load_lane"
#: The files that read from their node's eventfd or socket, or for the program or a benchmark.
LOCAL_READERS = {"linger.c", "service.c", "libc.c", "probe.c"}

_READS = {"read", "readv", "recv", "recvfrom", "recvmsg", "recvmmsg", "splice"}
_PEER_PARAMETER = re.compile(r"\*(header|payload|entry|body|deliveries|ages|indices|pieces)\b|struct input")


def patterns() -> list[str]:
    return " ".join(NO_PEER_BYTES.values()).split()


def parsers() -> set[str]:
    """Return the parsers as ``file:function``."""
    return {
        f"{path.relative_to(NATIVE)}:{function.name}"
        for path in FILES
        if not path.is_relative_to(NATIVE / "worker")
        for function in functions(path)
        if _PEER_PARAMETER.search(function.parameters) or function.calls & _READS
        if "send" not in function.name.split("_")
    }


def worker_readers() -> set[str]:
    """Return the names of the worker's files that read from a descriptor."""
    paths = (path for path in FILES if path.is_relative_to(NATIVE / "worker"))
    return {function.file for path in paths for function in functions(path) if function.calls & _READS}


def gaps(missed: dict[str, list[int] | None]) -> list[str]:
    """Describe what breaks the rules, given `coverage.missed_lines`."""
    strict, excused = parsers(), ["worker/*", *patterns(), *_OPTIONAL.split()]
    found = [f"{name} lacks the lines {missed[name]}" for name in strict - _RARE_LINES if missed[name]]
    for name in (name for name, lines in missed.items() if lines is None):
        if name in strict or not any(fnmatchcase(name, it) for it in excused):
            found.append(f"{name} has not run")
    return sorted(found)
