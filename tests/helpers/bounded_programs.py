"""Functions that tests run in workers to measure how old the values are that readers see.

A writer stores the time in every page, over and over, and readers note what they find and when.  All use the
same machine's clock.  Stamp k+1 is in every page before stamp k+2 is taken.  A reader that finds stamp k at
time `t` has therefore read a value that was overwritten at least `t - stamps[k+2]` ago.
"""

from __future__ import annotations

import threading
import time

import numpy as np

import dsm
from dsm.base.limits import OS_PAGE_BYTES

#: Words of a page.
WORDS = OS_PAGE_BYTES // 8


def stamps(node, bound, pages=4):
    """Open the array that holds the stamps."""
    name = f"stamps {bound} {pages}"
    return node.array(name, (pages, WORDS), "i8", consistency="bounded", max_staleness=bound)


def write(node, bound, seconds, pages=4, pause=0.0):
    """Store the time in every page until `seconds` have passed; return the stamps in order."""
    array = stamps(node, bound, pages)
    taken = []
    end = time.monotonic_ns() + int(seconds * 1e9)
    while not taken or taken[-1] < end:
        taken.append(time.monotonic_ns())
        array[:, 0] = taken[-1]
        array[:, WORDS - 1] = taken[-1]
        if pause:
            time.sleep(pause)
    return np.array(taken)


def read(node, bound, seconds, pages=4, threads=1, pause=0.0):
    """Read pages in turn until `seconds` have passed; return when each read began, and its value."""
    array = stamps(node, bound, pages)
    found = [([], []) for _ in range(threads)]

    def look(thread):
        times, values = found[thread]
        end = time.monotonic_ns() + int(seconds * 1e9)
        turn = thread
        while not times or times[-1] < end:
            times.append(time.monotonic_ns())
            values.append(int(array[turn % pages, 0 if turn & 1 else WORDS - 1]))
            turn += 1
            if pause:
                time.sleep(pause)

    running = [threading.Thread(target=look, args=(thread,)) for thread in range(threads)]
    for thread in running:
        thread.start()
    for thread in running:
        thread.join()
    return [np.concatenate([np.array(each[part]) for each in found]) for part in (0, 1)]


def ages(stamped, looked):
    """Return for each read of an overwritten stamp how many nanoseconds ago it was overwritten."""
    times, values = looked
    at = np.searchsorted(stamped, values)
    assert np.array_equal(stamped[np.minimum(at, len(stamped) - 1)][values > 0], values[values > 0]), "torn"
    known = (values > 0) & (at + 2 < len(stamped))
    return times[known] - stamped[at[known] + 2]


def put(node, bound, value, page=0):
    """Write one word."""
    stamps(node, bound)[page, 0] = value


def get(node, bound, page=0):
    """Read one word."""
    return int(stamps(node, bound)[page, 0])


def late(node):
    """Return by how many nanoseconds, in total, this node's workers were late to drop expired copies."""
    return node.statistics().lease_late_ns


def counters(node):
    """Return what readers could cost a writer: faults, changes of protection, invalidated pages."""
    found = node.statistics()
    return found.faults, found.mprotects, found.invalidations


def own_words(node, bound, rounds):
    """Write this rank's word of a page, and check that it keeps the last value written."""
    array = stamps(node, bound, 1)
    for value in range(1, rounds + 1):
        array[0, node.rank] = value
        assert array[0, node.rank] == value
        if value % 7 == 0:
            time.sleep(0.001)
        assert array[0, node.rank] == value
    node.barrier()
    with node.pin(array):
        found = array[0, : node.size].tolist()
    node.barrier()
    return found


def pinned_look(node, bound, seconds):
    """Pin a page for longer than a copy lasts; return its first and last value, and when the pin ended."""
    array = stamps(node, bound)
    with node.pin(array[:1]):
        first = int(array[0, 0])
        node.barrier()
        time.sleep(seconds)
        return first, int(array[0, 0]), time.monotonic()


def write_when_pinned(node, bound, value):
    """Write to a page that another rank has pinned; return when the write was done."""
    array = stamps(node, bound)
    node.barrier()
    array[0, 0] = value
    return time.monotonic()


def prefetched_faults(node, bound, pages):
    """Prefetch pages and read them all; return the number of read faults, and the sum of the values."""
    array = stamps(node, bound, pages)
    node.prefetch(array)
    before = node.statistics().faults_read
    total = int(array[:, 0].sum())
    return node.statistics().faults_read - before, total


def fill(node, bound, pages):
    """Write a number into each page."""
    stamps(node, bound, pages)[:, 0] = np.arange(pages)


def get_or_error(node, bound):
    """Read one word; return it, or the name of the error, and the seconds that it took."""
    array = stamps(node, bound)
    began = time.monotonic()
    try:
        found = int(array[0, 0])
        node.check()
    except dsm.DSMError as error:
        return type(error).__name__, time.monotonic() - began
    return found, time.monotonic() - began


def refused(node, options):
    """Return the message of the error for an array with invalid options."""
    try:
        node.array(None, 1, "f8", **options)
    except dsm.UsageError as error:
        return str(error)
    return ""
