"""Typed Python wrappers for the C shim, which catches page faults.

To read the C code, start with ``shared.h``: it explains the data structures and how a manager and its workers
use them.  ``worker.h`` lists the C files of the worker's side, ``handler.c`` has the signal handler, and
the headers in `build_shim.HEADERS` document each function that Python calls.

The manager uses two classes, `ControlBlock` and `Tables`.  A process has at most one worker, so the worker's
side is a set of functions.  `caches` wraps the functions for block caches.

Some methods run for every page fault: `ControlBlock.wait`, `ControlBlock.complete`, `Tables.raise_` and
`Tables.lower`.  They allocate nothing but their result, and leave all checks to C.
"""

import errno
import os
from typing import TYPE_CHECKING, Any, NamedTuple

import dsm._native._shim as _shim
from dsm.base.limits import SLOTS_PER_WORKER

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    import numpy.typing as npt

#: The C functions themselves, for calls that need no conversion or cannot afford another Python call.
lib: Any = _shim.lib
ffi: Any = _shim.ffi
_unpack: Any = ffi.unpack

#: Access levels in a wanted or applied table (shared.h).
NONE, READ, WRITE = 0, 1, 3

#: A *slab* is an aligned range of frames with the size of a huge page.  The kernel also caches files in units
#: of up to this size, and a write needs disk space for the whole unit.
SLAB_BYTES = 2 << 20

#: Operations that a slot can request.  `OP_DONE` reports finished revocations.
OP_FAULT_READ, OP_FAULT_WRITE, OP_ANNOUNCE, OP_DONE = 1, 2, 5, 15
OP_LOAD_ROWS, OP_WRITE_ROWS = 6, 7
#: Flag of a call that gets no answer.
OP_NO_REPLY = 0x40000000

#: Number of words in each event from `ControlBlock.wait`: worker, slot, op, object, a, b, c, ip.
EVENT_WORDS = 8
#: Number of words in a `SlotWait`, and number of slots per worker.
WAIT_WORDS, SLOTS = 8, SLOTS_PER_WORKER
#: Buckets of the latency histogram.  Bucket i counts faults that took 2^i to 2^(i+1) ns.
BUCKETS = 40
#: A worker's counters, in the order in which they are stored in its control block.
COUNTERS = (
    "faults_read", "faults_write", "faults_local", "mprotects", "merges", "poisoned", "lease_late_ns",
    "fault_ns", "latency_sum_ns",
)  # fmt: skip

_NOTHING: list[Any] = []

_ADVICE = {
    errno.EEXIST: "Other memory is mapped at that address.",
    errno.ENOMEM: "If there is free memory, raise vm.max_map_count or use larger pages.",
    errno.ESRCH: "This process has no worker.",
    errno.EBUSY: "This process already has a worker.",
}


def check(code: int, doing: str) -> int:
    """Return the result `code` of a C function, or raise an `OSError` if it is a negative errno.

    Raises
    ------
    OSError
        EEXIST: other memory is mapped there.  ENOMEM: no memory or no memory map is left.  EALREADY: the
        region is already mapped.  EINVAL: an argument is out of range.  ESRCH: this process has no worker.
        EBUSY: it already has one.  ENOENT: no such region or worker.  EAGAIN: all slots are in use.
    """
    if code >= 0:
        return code
    text = f"cannot {doing}: {os.strerror(-code)}"
    if -code in _ADVICE:
        text += f". {_ADVICE[-code]}"
    raise OSError(-code, text)


def words(array: npt.NDArray[np.int64]) -> Any:
    """Return the memory of a C-contiguous array as a C array of 64-bit numbers."""
    return ffi.from_buffer("uint64_t[]", array)


#: The sizes of the control blocks' files.
node_control_block_bytes: Callable[[], int] = lib.dsm_node_control_block_bytes
worker_control_block_bytes: Callable[[], int] = lib.dsm_worker_control_block_bytes
#: The size of a wanted table's file, given its pages and whether it needs room for expiry times.
wanted_bytes: Callable[[int, bool], int] = lib.dsm_wanted_bytes
#: Where that file has a flag for each slab that may have a huge page.
slab_flags_at: Callable[[int, bool], int] = lib.dsm_slab_flags_at


# ---- the manager -----------------------------------------------------------------------------------


class SlotWait(NamedTuple):
    """A thread waiting at a slot.  `since` is in CLOCK_MONOTONIC ns, or 0 if the wait has not begun."""

    slot: int
    op: int
    object: int
    a: int
    b: int
    c: int
    thread: int
    since: int


class ControlBlock:
    """The control blocks of a node, through which its manager talks to the workers.

    Parameters
    ----------
    node_fd, doorbell_fd : int
        The node control block's file, of `node_control_block_bytes` bytes, and the eventfd with which workers
        wake the manager.  The caller closes both.
    max_events, max_ready : int
        Maximum number of events and descriptors that one `wait` returns.  The next call returns the rest.
    """

    __slots__ = (
        "_advise",
        "_after_wait",
        "_c_complete",
        "_c_wait",
        "_control_block",
        "_events",
        "_ready",
        "_take_back",
        "_wait",
    )

    def __init__(self, node_fd: int, doorbell_fd: int, max_events: int = 256, max_ready: int = 63) -> None:
        self._control_block = lib.dsm_control_block_new(node_fd, doorbell_fd)
        if not self._control_block:
            check(-ffi.errno or -errno.EINVAL, "set up the node control block")
        self._events = ffi.new("uint64_t[]", EVENT_WORDS * max_events)
        self._ready = ffi.new("uint32_t[]", 2 * max_ready)
        self._wait = ffi.new("struct dsm_wait *", (self._events, self._ready, max_events, max_ready))
        # Looked up once, because a lookup in `lib` takes almost as long as a call.
        self._c_wait = lib.dsm_control_block_wait
        self._c_complete = lib.dsm_complete
        self._after_wait: Callable[[], None] | None = None

    @property
    def native(self) -> Any:
        """The `struct dsm_control_block`, which is valid until `close`."""
        return self._control_block

    def close(self) -> None:
        """Unmap the control blocks.  Do not use the `Tables` of this control block afterwards."""
        if self._control_block:
            lib.dsm_control_block_free(self._control_block)
            self._control_block = ffi.NULL

    def register_handover(self, take_back: Callable[[], None], advise: Callable[[], bool]) -> None:
        """Register the Python side of the fast paths.

        `wait` calls `take_back` before it returns, if a fast path has recorded work.  It calls `advise` when
        a fast path asks for advice, and continues if the result is True.
        """
        self._take_back, self._advise = take_back, advise

    def call_after_wait(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, when the next `wait` ends and before it takes any work back."""
        self._after_wait = callback

    def add(self, worker: int, worker_fd: int, nudge_fd: int) -> None:
        """Attach a worker, given the file of its control block and its service thread's eventfd."""
        check(
            lib.dsm_control_block_add(self._control_block, worker, worker_fd, nudge_fd),
            f"attach worker {worker}",
        )

    def remove(self, worker: int) -> None:
        """Detach a worker."""
        check(lib.dsm_control_block_remove(self._control_block, worker), f"detach worker {worker}")

    def wait(self, epoll_fd: int, spin_ns: int, timeout_ns: int) -> tuple[list[int], list[tuple[int, int]]]:
        """Wait until a worker posts a request or finishes a command, or `epoll_fd` has a ready descriptor.

        Serves links and fast paths meanwhile.  Polls for `spin_ns` after the last work, then sleeps for up
        to `timeout_ns` (-1: without limit).  If `epoll_fd` is -1, only collects what has been posted.

        Returns
        -------
        events : list of int
            `EVENT_WORDS` numbers for each event: worker, slot, op, object, a, b, c, ip.
        ready : list of (int, int)
            Descriptors with their epoll events.  Both lists are empty after a timeout or a signal.  Do not
            modify an empty list: all calls share it.
        """
        wait = self._wait
        found = self._c_wait(self._control_block, wait, epoll_fd, spin_ns, timeout_ns)
        while wait.wants_advice and self._advise():
            found = lib.dsm_control_block_continue(self._control_block, wait)
        if after_wait := self._after_wait:
            self._after_wait = None
            after_wait()
        if found < 0:
            check(found, "wait for workers")
        events: list[int] = _unpack(self._events, EVENT_WORDS * found) if found else _NOTHING
        count, pairs = wait.ready_count, self._ready
        if wait.has_records:
            self._take_back()
        if count <= 1:
            return events, [(pairs[0], pairs[1])] if count else _NOTHING
        numbers = iter(_unpack(pairs, 2 * count))
        return events, list(zip(numbers, numbers, strict=True))

    @property
    def links(self) -> Any:
        """The `struct dsm_links` that `wait` serves."""
        return lib.dsm_control_block_links(self._control_block)

    @property
    def sync_count(self) -> memoryview:
        """A view of one number: the synchronization calls that `wait` has collected, modulo 2**32."""
        return memoryview(ffi.buffer(lib.dsm_control_block_sync_count(self._control_block))).cast("I")

    def complete(self, worker: int, slot: int, status: int = 0, result: int = 0) -> None:
        """Reply to the request in a slot; `result` is an unsigned 64-bit number."""
        self._c_complete(self._control_block, worker, slot, status, result)

    def set_refusal(self, number: int, text: str) -> None:
        """Store why an access got no memory, for `worker_refusal`."""
        lib.dsm_set_refusal(self._control_block, number, text.encode(errors="replace"))

    def statistics(self, worker: int) -> tuple[dict[str, int], list[int]]:
        """Return the counters of a worker by name, and its histogram of fault latencies."""
        values = ffi.new("uint64_t[]", len(COUNTERS) + BUCKETS)
        check(
            lib.dsm_worker_statistics(self._control_block, worker, values, len(values)),
            f"inspect worker {worker}",
        )
        numbers = _unpack(values, len(values))
        return dict(zip(COUNTERS, numbers, strict=False)), numbers[len(COUNTERS) :]

    def row_area(self, worker: int) -> Any:
        """Return a worker's `struct dsm_row_area`, which is NULL if the worker has left."""
        return lib.dsm_row_area(self._control_block, worker)

    def waits(self, worker: int) -> list[SlotWait]:
        """Return the threads of a worker that are waiting for an answer."""
        words = ffi.new("uint64_t[]", WAIT_WORDS * SLOTS)
        count = check(
            lib.dsm_worker_waits(self._control_block, worker, words, SLOTS), f"inspect worker {worker}"
        )
        numbers = _unpack(words, WAIT_WORDS * count) if count else []
        return [SlotWait(*numbers[at : at + WAIT_WORDS]) for at in range(0, len(numbers), WAIT_WORDS)]

    def take_samples(self, worker: int, until_ns: int) -> list[tuple[int, int, bool, bytes]]:
        """Take a worker's samples of faults, and have it continue sampling until a monotonic time.

        Each sample consists of the region, the page, whether it was a write, and a stack for `stack_lines`.
        """
        out = ffi.new("struct dsm_sample[]", lib.DSM_SAMPLES)
        count = check(lib.dsm_worker_samples(self._control_block, worker, until_ns, out), "read samples")
        return [
            (it.region, it.page, bool(it.is_write), ffi.buffer(it.stack)[: 4 * it.words])
            for it in out[0:count]
        ]

    def step(self, worker: int) -> int | None:
        """Return the latest value that a worker has assigned to `Node.step`."""
        step = ffi.new("int64_t *")
        return step[0] if lib.dsm_worker_step(self._control_block, worker, step) else None


def stack_lines(stack: bytes) -> list[tuple[str, int]]:
    """Return the file and line of each frame in a sample's stack, innermost first."""
    words, lines = memoryview(stack).cast("I"), []
    while len(words) >= 2:
        end = 2 + words[1]
        lines.append((words[2:end].tobytes().decode("utf-32", "replace"), words[0]))
        words = words[end:]
    return lines


class Tables:
    """A region's access tables: its wanted table, and the applied table of each worker."""

    __slots__ = ("_awaited", "_c_lower", "_c_raise", "_tables", "pages", "region")

    def __init__(
        self, control_block: ControlBlock, region: int, pages: int, wanted_fd: int, expires: bool = False
    ) -> None:
        self._tables = lib.dsm_tables_new(control_block.native, region, pages, wanted_fd, expires)
        if not self._tables:
            check(-ffi.errno or -errno.EINVAL, f"map the wanted table of region {region}")
        self.region = region
        self.pages = pages
        self._awaited = ffi.new("uint64_t[]", 2 * 256)
        self._c_raise = lib.dsm_raise
        self._c_lower = lib.dsm_lower

    @property
    def native(self) -> Any:
        """The `struct dsm_tables`, which is valid until `close`."""
        return self._tables

    def close(self) -> None:
        """Unmap the tables."""
        if self._tables:
            lib.dsm_tables_free(self._tables)
            self._tables = ffi.NULL

    def add(self, worker: int, applied_fd: int) -> None:
        """Attach a worker's applied table, a file of one byte for each page."""
        check(
            lib.dsm_tables_add(self._tables, worker, applied_fd),
            f"attach worker {worker} to region {self.region}",
        )

    def remove(self, worker: int) -> None:
        """Detach a worker's applied table, if there is one."""
        lib.dsm_tables_remove(self._tables, worker)

    def raise_(self, page: int, count: int, level: int) -> None:
        """Raise the wanted level of pages to at least `level`."""
        self._c_raise(self._tables, page, count, level)

    def set_expiry(self, page: int, count: int, time: int) -> None:
        """Call this before `raise_`: READ access to these pages expires at `time` (CLOCK_MONOTONIC in ns)."""
        lib.dsm_set_expiry(self._tables, page, count, time)

    def lower(self, page: int, count: int, level: int) -> list[tuple[int, int]]:
        """Lower the wanted level to at most `level`, and revoke access from workers that may have more.

        Returns
        -------
        list of (worker, sequence)
            A worker has lost the access when an `OP_DONE` event reports its sequence or a later one.
        """
        workers = self._c_lower(self._tables, page, count, level, self._awaited)
        if workers == 0:
            return []
        check(workers, f"revoke access to pages {page} to {page + count} of region {self.region}")
        return self._sequences(workers)

    def lower_runs(self, runs: npt.NDArray[np.int64], level: int) -> list[tuple[int, int]]:
        """Lower many runs of pages, given as rows (page, count).  Returns the same as `lower`."""
        count = lib.dsm_lower_runs(self._tables, words(runs), len(runs), level, self._awaited)
        if count < 0:
            check(count, f"revoke access to {len(runs)} runs of pages of region {self.region}")
        return self._sequences(count)

    def count_moved(self, nbytes: int, is_requested: bool = True) -> None:
        """Count traffic for profiles.  Only the bytes that this node has requested get a source line."""
        lib.dsm_count_moved(self._tables, nbytes, is_requested)

    def take_moved(self, drops_unclaimed: bool = False) -> int:
        """Return the traffic since the last call.  If it is dropped, no line can claim it any more."""
        return int(lib.dsm_take_moved(self._tables, drops_unclaimed))

    def set_gate(self, section_pages: int) -> None:
        """Restrict workers to the open sections, whose size is a power of two; 0 lifts the restriction."""
        lib.dsm_set_gate(self._tables, section_pages.bit_length())

    def set_paths_off(self, paths: int) -> None:
        """Tell the workers and the manager's C code which fast paths they must not take."""
        lib.dsm_set_paths_off(self._tables, paths)

    def flag_open(self, pages: npt.NDArray[np.int64], flags: npt.NDArray[np.bool_]) -> None:
        """Set each flag to whether its page's section is open."""
        lib.dsm_flag_open(
            self._tables, ffi.from_buffer("int64_t[]", pages), len(pages), ffi.from_buffer("_Bool[]", flags)
        )

    def set_section(self, section: int, is_open: bool) -> None:
        """Open or close a section.  Its pages stay mapped until `unmap`."""
        lib.dsm_set_section(self._tables, section, is_open)

    def unmap(self, runs: npt.NDArray[np.int64]) -> list[tuple[int, int]]:
        """Revoke all access to runs of pages in closed sections.  Returns the same as `lower`."""
        return self._sequences(lib.dsm_revoke(self._tables, words(runs), len(runs), NONE, self._awaited))

    def _sequences(self, count: int) -> list[tuple[int, int]]:
        numbers = _unpack(self._awaited, 2 * count)
        return list(zip(numbers[::2], numbers[1::2], strict=True))


def load_words(shared: memoryview) -> bytearray:
    """Copy frames that workers may be writing to.  Each aligned 8-byte word is read atomically."""
    copy = bytearray(len(shared))
    lib.dsm_items_copy(ffi.from_buffer(shared), ffi.from_buffer(copy), len(copy), False)
    return copy


def store_words(shared: memoryview, data: memoryview) -> None:
    """Write to frames that workers may be reading.  Each aligned 8-byte word is written atomically."""
    lib.dsm_items_copy(ffi.from_buffer(shared), ffi.from_buffer(data), len(shared), True)


# ---- the worker ------------------------------------------------------------------------------------


class PageError(NamedTuple):
    """A failed fault.  `thread` is the kernel's thread id, as returned by `threading.get_native_id`."""

    thread: int
    address: int
    page: int
    region: int
    status: int
    #: The number of the node that caused the failure, plus 1; 0 if no node caused it.
    peer: int
    #: The thread as `threading.get_ident` identifies it.
    ident: int


def worker_start(**options: int) -> None:
    """Map the control blocks, install the SIGSEGV handler and start the service thread.

    `options` are the fields of ``struct dsm_worker_options`` in shim.h.

    The caller may close `node_fd` and `worker_fd` afterwards.  `error_fd` must stay open as long as the
    program may access arrays.  The other descriptors must stay open until `worker_stop` returns.
    """
    check(lib.dsm_worker_start(ffi.new("struct dsm_worker_options *", options)), "start the worker")


def worker_stop() -> None:
    """Close every region and end the service thread.  The signal handler stays installed."""
    check(lib.dsm_worker_stop(), "stop the worker")


def worker_refusal(number: int) -> str:
    """Return why the manager had no memory for an access; `number` is the result of its answer."""
    text: bytes = ffi.string(lib.dsm_worker_refusal(number))
    return text.decode(errors="replace") or "this node has reached its memory limit. Raise --memory"


def region_map(
    region: int,
    address: int,
    pages: int,
    page_shift: int,
    frames_fd: int,
    wanted_fd: int,
    applied_fd: int,
    expiry_guard_ns: int = 0,
    spill_fd: int = -1,
) -> None:
    """Map a region at `address`, with all pages inaccessible.  The descriptors may be closed afterwards.

    Pass a positive `expiry_guard_ns` if the region's copies expire.  If a page stays accessible for longer
    than this after its expiry, the delay is counted in the statistics.
    """
    code = lib.dsm_region_map(
        region, address, pages, page_shift, frames_fd, wanted_fd, applied_fd, spill_fd, expiry_guard_ns
    )
    if code < 0:
        check(code, f"map region {region} ({pages << page_shift} bytes at {address:#x})")


def region_close(region: int) -> None:
    """Close a region: any access to it is an error from now on.  Its addresses stay reserved."""
    check(lib.dsm_region_close(region), f"close region {region}")


def region_refuse_stores(region: int, status: int, accessed: bool) -> None:
    """Make this process's stores to a region fail with `status`, or allow them again with 0.

    Pass `accessed` if pages may already be mapped for writing.
    """
    check(lib.dsm_region_refuse_stores(region, status, accessed), f"protect region {region}")


def region_apply(region: int, page: int, count: int, pin: int = -1) -> None:
    """Map pages with their wanted access.  `pin` is 1 to pin them, 0 to unpin them, or -1 for neither."""
    code = lib.dsm_region_apply(region, page, count, pin)
    if code < 0:
        check(code, f"map pages {page} to {page + count} of region {region}")


def region_find(address: int) -> tuple[int, int] | None:
    """Return (region, offset) if `address` is in a region of this process, open or closed."""
    region, offset = ffi.new("uint32_t *"), ffi.new("uint64_t *")
    return (region[0], offset[0]) if lib.dsm_region_find(address, region, offset) else None


def region_poison_count(address: int) -> int:
    """Return how many times pages of the region at `address` have been poisoned.

    Returns -1 if a page is currently poisoned or the region is closed.  If two calls return the same
    non-negative count, no thread can have read poison between them.
    """
    return int(lib.dsm_region_poison_count(address))


def error_take() -> PageError | None:
    """Return the next failed fault for which Python must raise an exception."""
    error = ffi.new("struct dsm_error *")
    if not lib.dsm_error_take(error):
        return None
    return PageError(*(getattr(error, field) for field in PageError._fields))


def error_pending(error: PageError) -> None:
    """Resume a thread whose exception is now pending.

    It gets no further errors until `error_raised` is called.
    """
    lib.dsm_error_pending(ffi.new("struct dsm_error *", error._asdict()))


def error_raised(error: PageError) -> None:
    """Restore a thread's poisoned pages once its exception has been raised or cannot be delivered."""
    code = lib.dsm_error_raised(ffi.new("struct dsm_error *", error._asdict()))
    if code != -errno.ENOENT:  # a forked child does not know its parent's errors
        check(code, "finish a page error")


def call_post(op: int, object: int, a: int = 0, b: int = 0, c: int = 0) -> bool:
    """Post a call that gets no answer.  Return False if all slots are in use."""
    code = lib.dsm_call_post(op, object, a, b, c)
    return code != -errno.EAGAIN and check(code, f"post call {op} of object {object}") == 0


def call_wait(call: int, timeout_ns: int) -> tuple[int, int] | None:
    """Wait up to `timeout_ns` (-1: without limit) for the answer to a call.

    Returns
    -------
    tuple of (status, result) or None
        None after the timeout, or if a signal may have arrived: let Python run its handlers, then wait again.
    """
    status, result = ffi.new("uint32_t *"), ffi.new("uint64_t *")
    code = lib.dsm_call_wait(call, timeout_ns, status, result)
    if code == 1:
        return status[0], result[0]
    if code != -errno.EINTR:
        check(code, f"wait for the answer to call {call}")
    return None


def probe_fault(count: int) -> list[int]:
    """Measure `count` minimal page faults, in nanoseconds.  The calling process must not be a worker."""
    samples = ffi.new("uint64_t[]", count)
    check(lib.dsm_probe_fault(count, samples), "measure page faults")
    return list(_unpack(samples, count))
