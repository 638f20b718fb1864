"""This node's part in `node.save` and `node.load`.

A saving worker asks each node which stripes it has, and then tells it to write some of them.  A thread copies
them from the frames, so that a slow disk does not stall the loop.  No page changes state.  If a page leaves
during the copy, the node reports failure and the worker writes the range itself.  The loop reads only edges,
which are smaller than a file block.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm.base.types import RegionInfo
from dsm.errors import Status
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.source_file import SourceReader, copy_bytes, open_regular
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.engine import AnyRegion
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.rows import UNKNOWN
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.runs import runs_of
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.wire import control, files
from dsm.protocol.wire.files import FileAnswer, Stripe
from dsm.protocol.wire.membership import MetaKind
from dsm.system.libc import libc
from dsm.system.log import logger
from dsm.system.processes import proc

#: How often to check whether a process is waiting to write to a loaded file.
_WATCH_S = 0.1
#: How often to check whether a region has resumed after a recovery.
_PAUSED_S = 0.01
#: An answer to `FindTouched` searches at most this many stripes, so that its runs fit into one message.
_SEARCHED_STRIPES = 16384
_SYNC_FILE_RANGE_WRITE = 2
_SYNC_FILE_RANGE_AND_WAIT = 7
#: Larger files do not stay in the kernel's cache, where they would need as much memory as their array.
_UNCACHED_FILE_BYTES = 1 << 30

Reply = Callable[[FileAnswer], None]


class FileRequests:
    """Answers the questions of `dsm.protocol.wire.files`, and watches the files of loaded regions."""

    def __init__(self, core: Core, pages: PageDriver) -> None:
        self._node = core.members.node
        self._members = core.members
        self._loop = core.loop
        self._coordinator = core.coordinator
        self._pages = pages
        self._timeout = core.settings.page_timeout
        self._handlers: dict[type, Callable[[Any, Reply], None]] = {
            files.ProbeSource: self._probe,
            files.FindTouched: self._find_touched,
            files.FindStripes: self._find,
            files.WriteStripes: self._write,
            files.ReadEdge: self._read,
        }
        self._forwarded = core.fanout(MetaKind.ASK_FILE, MetaKind.FILE, self._answer)
        core.sessions.on(files.AskAboutFile, self._ask)
        pages.events.on_loaded.subscribe(self._add_source)

    def _ask(self, session: WorkerSession, number: int, body: files.AskAboutFile) -> None:
        answered = False

        def finish(answer: FileAnswer | None = None) -> None:
            nonlocal answered
            if not answered:
                answered = True
                silent = control.Failed(Status.PAGE_TIMEOUT, f"node {body.node} did not answer")
                session.answer(number, answer or silent)

        if body.node == self._node:
            self._answer(body.question, finish)
        else:
            self._forwarded.ask_one(body.node, body.question, finish)
        if self._timeout is not None and not answered:
            self._loop.call_later(self._timeout, finish)

    def _answer(self, question: files.FileQuestion, reply: Reply) -> None:
        self._handlers[type(question)](question, reply)

    # -- loading -----------------------------------------------------------------------------------------

    def _probe(self, question: files.ProbeSource, reply: Reply) -> None:
        source = SourceReader(question.source, 0)
        source.close()
        reply(FileAnswer(not source.problem))

    def _add_source(self, region: int, source: SourceReader) -> None:
        source.on_failed.subscribe(partial(self._loop.call_later, 0, partial(self._destroy, region, source)))
        self._watch(source)

    def _watch(self, source: SourceReader) -> None:
        if source.watch():
            self._loop.call_later(_WATCH_S, partial(self._watch, source))

    def _destroy(self, region: int, source: SourceReader) -> None:
        """Destroy a region whose frames could not be filled, starting on this node."""
        path = os.fsdecode(source.file.path)
        logger.warning(
            "destroying region %d: cannot read its pages from %r: %s", region, path, source.problem
        )
        request = control.DestroyRegion(region)
        self._pages.drop_region(region, lambda: self._coordinator.tell(-1, request))

    # -- saving ------------------------------------------------------------------------------------------

    def _current(self, frames: Frames, page: int, end: int) -> npt.NDArray[np.bool_]:
        """Return, for each page of a range, whether its frame holds the page's current contents."""
        region = self._pages.engine.regions.get(frames.region.region)
        if region is None or frames.failed or frames.overflow_bytes:
            return np.zeros(end - page, np.bool_)
        states = region.table.states[page:end]
        current: npt.NDArray[np.bool_] = states == int(State.EXCLUSIVE)
        if not frames.live:
            current |= states == int(State.SHARED)
        if frames.sheddings:
            current &= ~frames.is_shed[page:end]
        if isinstance(region, UpdateRegion):
            current &= not region.withholds_requests
        return current

    def _find_touched(self, question: files.FindTouched, reply: Reply) -> None:
        engine, frames = self._pages.engine, self._pages.frames.get(question.region)
        if (
            frames is None
            or not frames.region.options.starts_as_zeros
            or self._has_lost_records(frames.region)
        ):
            reply(FileAnswer(False))
        elif engine.regions[question.region].withholds_requests:
            self._loop.call_later(_PAUSED_S, partial(self._find_touched, question, reply))
        elif set(self._members.nodes) - set(question.nodes):  # the worker would miss their records
            reply(FileAnswer(False))
        else:
            reply(_touched(engine.regions[question.region], question.first, question.end))

    def _has_lost_records(self, info: RegionInfo) -> bool:
        """Return whether a page may look untouched because its records died with their nodes."""
        engine = self._pages.engine
        if not info.options.replicas:
            return not engine.dead.isdisjoint(info.members)
        return any(engine.is_lost(n) for n in engine.dead if n in info.members or n > max(info.members))

    def _find(self, question: files.FindStripes, reply: Reply) -> None:
        frames, engine = self._pages.frames.get(question.region), self._pages.engine
        step = max(1, files.STRIPE_BYTES // frames.page_size) if frames else 1
        page = question.first * step
        if frames is None or page >= frames.region.pages:
            reply(FileAnswer(False))
            return
        end = min(page + question.count * step, frames.region.pages)
        starts = np.arange(0, end - page, step)
        stripes = np.zeros(len(starts), np.uint8)
        stripes[np.logical_and.reduceat(self._current(frames, page, end), starts)] = Stripe.HERE
        size = step * frames.page_size
        for index in np.flatnonzero(stripes).tolist():  # a lone node owns even its untouched pages
            if frames.is_hole((question.first + index) * size, (question.first + index + 1) * size):
                stripes[index] = Stripe.ZEROS
        options = frames.region.options
        # A directory that is being rebuilt also has pages without an owner.
        if not stripes.all() and options.starts_as_zeros and not options.replicas and not engine.dead:
            rows = engine.rows(question.region, page, end - page, time.monotonic_ns())
            untouched = (rows["copyset"] == 0) & (rows["owner"] == UNKNOWN) & (rows["state"] == State.INVALID)
            stripes[np.logical_and.reduceat(untouched, starts)] = Stripe.ZEROS
        reply(FileAnswer(True, stripes.tobytes()))

    def _versions(
        self, frames: Frames, question: files.WriteStripes | files.ReadEdge
    ) -> tuple[bytes, int, int, int] | None:
        """Return a value that changes if a frame is freed and refilled; None unless all pages are current."""
        page, end = question.start // frames.page_size, -(-question.stop // frames.page_size)
        if not page < end <= frames.region.pages or not self._current(frames, page, end).all():
            return None
        versions = self._pages.engine.regions[question.region].table.versions.read(page, end - page)
        # A version whose lowest byte is full may have stopped counting, so any freed frame could be its own.
        frees = frames.frees if (versions % 256 == 255).any() else 0
        return versions.tobytes(), frees, frames.sheddings, frames.relocations

    def _read(self, question: files.ReadEdge, reply: Reply) -> None:
        frames, length = self._pages.frames.get(question.region), question.stop - question.start
        answer = FileAnswer(False)
        if frames and 0 < length <= files.FILE_BLOCK_BYTES and (before := self._versions(frames, question)):
            with contextlib.suppress(OSError):  # the worker's own attempt reports the error
                parts = frames.files(question.start, question.stop)
                data = b"".join(os.pread(fd, high - low, low) for fd, low, high in parts)
                if len(data) == length and self._versions(frames, question) == before:
                    answer = FileAnswer(True, data=data)
        reply(answer)

    def _write(self, question: files.WriteStripes, reply: Reply) -> None:
        frames = self._pages.frames.get(question.region)
        if frames is None or (before := self._versions(frames, question)) is None:
            reply(FileAnswer(False))
            return
        written = threading.Event()
        descriptors = contextlib.ExitStack()
        parts = frames.files(question.start, question.stop)
        copies: dict[int, int] = {}

        def write() -> None:
            try:
                with contextlib.suppress(OSError, ValueError):  # the worker's own attempt reports the error
                    _write_stripes(question, [(copies[fd], low, high) for fd, low, high in parts])
                    written.set()
            finally:
                os.eventfd_write(done_fd, 1)

        def finish(_events: int) -> None:
            descriptors.close()
            reply(FileAnswer(written.is_set() and self._versions(frames, question) == before))

        try:
            for fd in {part[0] for part in parts}:
                copies[fd] = os.dup(fd)
                descriptors.callback(os.close, copies[fd])
            descriptors.callback(os.close, done_fd := os.eventfd(0, os.EFD_CLOEXEC))
            self._loop.watch(done_fd, finish)
            descriptors.callback(self._loop.unwatch, done_fd)
            threading.Thread(target=write, name="dsm-save", daemon=True).start()
        except OSError, RuntimeError:  # no descriptor or thread is left
            finish(0)


def _touched(region: AnyRegion, first: int, end: int) -> FileAnswer:
    """Search a region's records for touched stripes, from `first` towards `end`."""
    records, step = region.page_records(), max(1, files.STRIPE_BYTES // region.page_size)
    runs: list[tuple[int, int]] = []
    left = _SEARCHED_STRIPES
    for part in sparse.parts(*records):
        low = max(first, part.start // step)
        high = min(end, -(-part.stop // step), low + left)
        if low < high:
            is_used = np.logical_or.reduce([record[low * step : high * step] != 0 for record in records])
            stripes = np.flatnonzero(np.logical_or.reduceat(is_used, np.arange(0, len(is_used), step)))
            runs += map(tuple, runs_of(low + stripes).tolist())
            left -= high - low
            if not left:
                return FileAnswer(True, touched=tuple(runs), end=high)
    return FileAnswer(True, touched=tuple(runs), end=end)


def _write_stripes(question: files.WriteStripes, parts: list[tuple[int, int, int]]) -> None:
    length, mark = question.stop - question.start, files.TEMPORARY_PREFIX + question.token
    with contextlib.ExitStack() as stack:
        found = open_regular(question.path, lambda status: status.st_size >= question.offset + length)
        stack.callback(os.close, found)
        # Read-ahead could cache several file blocks as one large page, which NFS would write back whole.
        os.posix_fadvise(found, 0, 0, os.POSIX_FADV_RANDOM)
        if os.pread(found, len(mark), 0) != mark:
            raise FileNotFoundError(question.path)
        stack.callback(os.close, fd := os.open(f"/proc/self/fd/{found}", os.O_WRONLY))
        for source, low, high in parts:
            copy_bytes(source, low, fd, question.offset + low - question.start, high - low)
        if question.host == proc.host_identity():
            libc.sync_file_range(fd, question.offset, length, _SYNC_FILE_RANGE_WRITE)
        else:
            os.fdatasync(fd)
        if os.fstat(fd).st_size >= _UNCACHED_FILE_BYTES and question.offset >= 2 * length:
            # An earlier part, which the disk has probably finished.
            libc.sync_file_range(fd, question.offset - 2 * length, length, _SYNC_FILE_RANGE_AND_WAIT)
            os.posix_fadvise(fd, question.offset - 2 * length, length, os.POSIX_FADV_DONTNEED)
