"""The checks of ``dsm doctor`` for the internals of other projects that dsm uses.

Workers and nodes make the same checks, and fall back to a slower or stricter behaviour if one fails.
"""

import importlib
from collections.abc import Iterator

from dsm.cli.doctor.machine import NOTE, OK, Finding


def check() -> Iterator[Finding]:
    """Run the self-checks, and name the fallback of each one that fails."""
    try:
        from dsm.worker import exit_status
        from dsm.worker.arrays import numpy_subscripts
        from dsm.worker.compat import numpy_allocator, numpy_views, safepoints, source_lines, unread_futures
        from dsm.worker.synchronization import owners
    except ImportError:  # another check reports that the shim is missing
        return
    uses = {
        "return events": (
            safepoints.can_watch_returns,
            "the error of a function's last memory access may be raised in its caller",
        ),
        "frames": (source_lines.knows_frames, "hints and the dashboard show no source lines"),
        "multiprocessing": (
            exit_status.knows_multiprocessing,
            "a child process counts as dead unless it calls node.close()",
        ),
        "thread pools": (
            owners.knows_thread_pools,
            "a lock from asyncio.to_thread belongs to the pool's thread",
        ),
        "futures": (
            unread_futures.knows_futures,
            "a failed access goes unnoticed if its future is never read",
        ),
        "array subscripts": (numpy_subscripts.find_slots, "fancy indices fetch one page at a time"),
        "array views": (numpy_views.find_functions, "racing stores to a release array can mix their bytes"),
        "array allocation": (numpy_allocator.knows_numpy, "node.numpy_memory() raises UsageError"),
        "OpenSSL": (_knows_openssl, "encrypted messages pass through Python, which is slower"),
    }
    passed = [name for name, (is_known, _) in uses.items() if is_known()]
    if passed:
        yield Finding(OK, f"self-checks passed: {', '.join(passed)}")
    for name, (_, fallback) in uses.items():
        if name not in passed:
            yield Finding(NOTE, f"the self-check for {name} failed, so {fallback}")


def check_engines() -> Iterator[Finding]:
    """Import the integrations of Dask and Ray, which check their engines."""
    for engine in "Dask", "Ray":
        try:
            importlib.import_module(f"dsm.{engine.lower()}")
        except Exception as error:  # a broken installation can raise anything
            yield Finding(NOTE, f"{engine}: {error}")
        else:
            yield Finding(OK, f"self-check passed: {engine}")


def _knows_openssl() -> bool:
    try:
        from dsm.system.tls.native import load_openssl
    except ImportError:  # this Python has no `ssl` module
        return False
    return load_openssl()
