"""The allocator thread behind `Node.numpy_memory`.

The hook in ``dsm/_native/worker/numpy.c`` sends this thread every allocation and free that needs the
manager.  Signal handlers and the program's pending exceptions cannot interrupt this thread.

A forked child still uses the arrays that it inherited, so their blocks are freed only after the child exits.
Each child holds the write end of a pipe, which closes when the child exits or runs another program.
"""

import contextlib
import copy
import math
import os
import select
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from dsm._native import ffi, lib
from dsm.errors import DSMError
from dsm.protocol.memory.size_classes import MAX_SMALL_BYTES, class_of
from dsm.services.worker.heaps.heap import Heap
from dsm.system.log import logger
from dsm.system.processes import fork_hooks
from dsm.system.processes.signal_mask import block_signals
from dsm.worker.compat import numpy_allocator
from dsm.worker.runtime import threads

#: How many seconds `stop` waits for the remaining frees.
_STOP_S = 2


@dataclass(eq=False)
class _ForkedChild:
    #: Read end of the child's pipe; None if the pipe could not be created.  In that case, the child's blocks
    #: are never freed.
    pipe: int | None = None
    #: Sequence number of the fork, once known.  The child inherits all blocks allocated before the fork.
    number: float = math.inf
    #: Frees that are deferred until this child exits, each with the other children that inherited the block.
    frees: list[tuple[Any, set[_ForkedChild]]] = field(default_factory=list)

    def has_ended(self) -> bool:
        poll = select.poll()
        if self.pipe is not None:
            poll.register(self.pipe)
        return bool(poll.poll(0))


class _AllocatorThread(threading.Thread):
    def __init__(self, heap: Heap) -> None:
        super().__init__(name="dsm-numpy", daemon=True)
        self.heap = heap
        self.stopped = False
        self.children: set[_ForkedChild] = set()
        self._memory = heap._memory
        # A finalizer may create an array while its thread holds the lock that the other heaps share.
        self._memory.context = copy.copy(self._memory.context)
        self._memory.context.lock = threads.RequestLock()

    def run(self) -> None:
        block_signals()
        job = ffi.new("struct dsm_numpy_job **")
        while (found := lib.dsm_numpy_next(job, 1 if self.children else 3600)) >= 0:
            self._collect_children()
            if found and job[0].address:
                self._free(job[0], {child for child in self.children.copy() if child.number > job[0].forks})
            elif found:
                self._allocate(job[0])
        self.close_pipes()

    def _allocate(self, job: Any) -> None:
        try:
            self.heap._check_size(job.nbytes)
            if job.nbytes <= MAX_SMALL_BYTES:
                job.address = self._memory.take(class_of(job.nbytes, 16), job.nbytes, False)
            else:
                block = self._memory.allocate(job.nbytes, 16)
                job.address, job.zeroed = block.address, block.fresh
        except Exception as error:  # log the reason, because numpy's MemoryError will not include it
            logger.warning("cannot place a new array in shared memory: %s", error)
        finally:
            lib.dsm_numpy_allocated(job)

    def _free(self, job: Any, users: set[_ForkedChild]) -> None:
        if users:
            users.pop().frees.append((job, users))
            return
        with contextlib.suppress(DSMError):  # the heap or the node is gone
            if job.nbytes <= MAX_SMALL_BYTES:
                self._memory.put(job.address, job.nbytes, class_of(job.nbytes, 16))
            else:
                self._memory.free(self._memory.node, job.address, job.nbytes)
        lib.dsm_numpy_freed(job)

    def _collect_children(self) -> None:
        for child in self.children.copy():
            if child.has_ended():
                self._forget(child)
                for job, users in child.frees:
                    self._free(job, users & self.children)

    def _forget(self, child: _ForkedChild) -> None:
        self.children.remove(child)
        if child.pipe is not None:
            os.close(child.pipe)

    def close_pipes(self) -> None:
        for child in self.children.copy():
            self._forget(child)


#: Held while the thread is being started.
_starting = threads.RequestLock()
_thread: _AllocatorThread | None = None
#: The extents of every heap that was used here.  These arrays have no base that could keep them reserved.
_extents: list[object] = []
#: Forks in progress, by thread: the child, and the write end of its pipe.
_forking: dict[int, tuple[_ForkedChild, int]] = {}


@contextlib.contextmanager
def sharing(open_heap: Callable[[], Heap]) -> Iterator[Heap]:
    """Allocate the new arrays of the current context from the heap that `open_heap` returns."""
    global _thread
    with _starting:
        heap, handler = open_heap(), numpy_allocator.shared_handler()
        if _thread is None or _thread.heap is not heap:
            if _thread is not None:
                stop()
                _thread.join()  # its heap is closed, so its remaining jobs fail immediately
            thread = _AllocatorThread(heap)
            _extents.append(heap._memory.extents)
            try:
                lib.dsm_numpy_use(heap._memory.cache.handle)
                thread.start()
            except BaseException:
                lib.dsm_numpy_use(ffi.NULL)
                raise
            _thread = thread
    with numpy_allocator.allocating(handler):
        yield heap


def stop() -> None:
    """Make new arrays private and end the thread, because the node is closing or the program is ending."""
    if _thread is not None and not _thread.stopped:
        _thread.stopped = True
        lib.dsm_numpy_use(ffi.NULL)
        if _thread is not threading.current_thread():
            _thread.join(_STOP_S)


def _before_fork() -> None:
    if _thread is not None and not _thread.stopped:
        child = _ForkedChild()
        with contextlib.suppress(OSError):
            child.pipe, write_end = os.pipe()
            _forking[threading.get_ident()] = child, write_end
        _thread.children.add(child)


def _in_parent() -> None:
    if fork := _forking.pop(threading.get_ident(), None):
        child, write_end = fork
        os.close(write_end)
        child.number = lib.dsm_numpy_forked()


def _in_child() -> None:
    global _starting, _thread
    if _thread is not None:
        _thread.close_pipes()
        _thread.heap._memory.context.lock = threads.RequestLock()
    _starting, _thread = threads.RequestLock(), None
    _forking.clear()


os.register_at_fork(before=_before_fork, after_in_parent=_in_parent)
fork_hooks.in_child.append(_in_child)
