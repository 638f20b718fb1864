"""A node that runs the real update protocol on real frames, between simulated workers and links.

Each simulated byte is one real byte of its page.  The real byte is a code for the unique number of a write,
so that a diff never splits such a number.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.messages import Discard, Level
from dsm.protocol.coherence.page_table import placement
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.header import HEADER_BYTES, unpack
from dsm.protocol.wire.updates import UpdateKind
from simulator.node import NodeRegion
from simulator.release.truth import PAGE_BYTES, ReleaseTruth
from simulator.sync import SyncNode
from simulator.trace import What
from simulator.truth import UNFILLED, Truth
from simulator.worker import LEVEL, LOCKED

#: Code 0 stands for the region's initial value, and this one for a frame that still has to be filled.
_UNFILLED = 255
_CODES = 254
#: A worker that has only locked a page reports no end of that, so the manager looks again after this time.
_RECHECK_NS = 300_000


class Frame(Sequence):
    """The simulated bytes of one page, in real `memory`."""

    def __init__(self, region: LiveRegion, page: int, memory: Any) -> None:
        self._region, self._page, self._memory = region, page, memory

    def __len__(self) -> int:
        return PAGE_BYTES

    def __getitem__(self, offset: int) -> int:
        offset = range(PAGE_BYTES)[offset]
        code = self._memory[offset * self._region.stride]
        if code in (0, _UNFILLED):
            return UNFILLED if code else self._region.fill
        values = self._region.truth.coded[self._page, offset]
        return values[len(values) - 1 - (len(values) - code) % _CODES]

    def __setitem__(self, offset: int, value: int) -> None:
        self._memory[offset * self._region.stride] = self._region.encode(self._page, offset, value)

    def __repr__(self) -> str:
        return repr(list(self))


class LiveRegion(NodeRegion):
    """The frames of a `release` region on one node."""

    def __init__(self, node: UpdatingNode, info: RegionInfo, truth: ReleaseTruth, fill: int) -> None:
        super().__init__(info.region, truth, fill)
        self.node, self.page_size = node, info.options.page_size
        #: The distance between two simulated bytes.
        self.stride = self.page_size // PAGE_BYTES - 1
        unaligned = np.zeros(info.size + 64, np.uint8)
        self.memory = unaligned[-unaligned.ctypes.data % 64 :][: info.size]
        if fill:
            self.memory[:] = _UNFILLED
        self.frames = _Frames(self)
        self.handle = ffi.new_handle(self)

    def start_as_zeros(self) -> None:
        """Leave the memory as it is."""

    def real(self, page: int, count: int = 1) -> Any:
        """Return the real bytes of pages."""
        return self.memory[page * self.page_size : (page + count) * self.page_size]

    def encode(self, page: int, offset: int, value: int) -> int:
        """Return the code for a new value of a byte."""
        values = self.truth.coded.setdefault((page, offset), [])
        values.append(value)
        return (len(values) - 1) % _CODES + 1

    def destroy(self, page: int) -> None:
        self.real(page)[:] = _UNFILLED if self.fill else 0

    # -- what C does to it ---------------------------------------------------------------------------------

    def grant(self, page: int, count: int, level: int) -> None:
        for each in range(page, page + count):
            self.truth.raised(self.node.number, each, level, self.frames[each])
            self.wanted[each] |= level

    def revoke(self, page: int, count: int, level: int) -> None:
        for each in range(page, page + count):
            self.wanted[each] &= level
            self.truth.lowered(self.node.number, each, level)
        self.node.command_workers(SimpleNamespace(region=self.number, level=level, token=0), page, count)

    def is_revoked(self, page: int, count: int, level: int) -> bool:
        applied = (byte for worker in self.workers for byte in worker.applied[page : page + count])
        return not any(byte & LOCKED or byte & LEVEL > level for byte in applied)

    def load(self, offset: int, to: Any, count: int) -> None:
        ffi.memmove(to, self.memory[offset : offset + count], count)

    def store(self, offset: int, source: Any, count: int) -> None:
        self.truth.overwritten(self.node.number, offset // self.page_size, "receives into")
        self.memory[offset : offset + count] = np.frombuffer(ffi.buffer(source, count), "u1") if source else 0

    def prepare(self, page: int, count: int, is_untouched: bool) -> bool:
        for each in range(page, page + count):
            self.truth.overwritten(self.node.number, each, "fills")
        if self.fill:
            self.real(page, count)[:] = 0
        self.node.restore(self, page, count)
        return True


class _Frames:
    def __init__(self, region: LiveRegion) -> None:
        self._region = region

    def __getitem__(self, page: int) -> Frame:
        return Frame(self._region, page, self._region.real(page).data)


class UpdateMessage(NamedTuple):
    """A message of the family UPDATES, and the number of deaths that its sender knows of."""

    header: bytes
    payload: bytes
    deaths: int

    def __str__(self) -> str:
        _, _, _, kind, flags, node, _, _, region, count, _, page, time = unpack(self.header)
        return f"{UpdateKind(kind).name} r{region} p{page}+{count} {flags=} {node=} {time=}"


#: The nodes by their ``struct dsm_updates``, and the exceptions of callbacks, which C cannot pass on.
_nodes: weakref.WeakValueDictionary[Any, UpdatingNode] = weakref.WeakValueDictionary()
_errors: list[BaseException] = []


def _host() -> tuple[Any, dict[str, Any]]:
    def of_region(name: str) -> Any:
        return lambda region, *arguments: getattr(ffi.from_handle(region.context), name)(*arguments)

    functions = {
        "send": lambda updates, *arguments: _nodes[updates].send_update(*arguments),
        "is_congested": lambda updates, node: False,
        "is_uninformed": lambda updates: _nodes[updates].is_uninformed,
        **{name: of_region(name) for name in ("grant", "revoke", "is_revoked", "load", "store", "prepare")},
    }
    types = dict(ffi.typeof("struct dsm_update_host").fields)
    callbacks = {
        name: ffi.callback(types[name].type, function, onerror=lambda _, error, __: _errors.append(error))
        for name, function in functions.items()
    }
    return ffi.new("struct dsm_update_host *", callbacks), callbacks


_HOST, _CALLBACKS = _host()


class UpdatingNode(SyncNode):
    """A node that runs a pass of the update protocol after each event, like the wait of a manager."""

    #: The pages that have one directory node.  The cluster sets this before it adds regions.
    chunk_pages = 1

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._round = ffi.new("uint32_t *")
        native = lib.dsm_updates_new(self.number, _HOST, self._round)
        _nodes[native] = self
        self.updates = Updates(ffi.gc(native, lib.dsm_updates_free), self._round, self._bind)
        self.engine.updates, self.updates.status.tolerated_waste = self.updates, 0
        self.updates.status.displaces_always = self.number % 2
        self.receivers[UpdateMessage] = self._update_arrived
        self._heard_deaths = 0
        self._has_more = self._is_rechecking = False
        #: The answers to threads that wait until the node has recovered from a death.
        self._withheld: deque[Reply] = deque()

    def make_region(self, region: RegionInfo, truth: Truth, fill: int) -> NodeRegion:
        """Return the frames of a region."""
        if isinstance(truth, ReleaseTruth):
            return LiveRegion(self, region, truth, fill)
        return super().make_region(region, truth, fill)

    def add_region(self, region: RegionInfo, truth: Truth, fill: int) -> None:
        """Add a region.  Its directory has far shorter chunks than usual."""
        with mock.patch.object(
            placement, "DIRECTORY_BLOCK_BYTES", self.chunk_pages * region.options.page_size
        ):
            super().add_region(region, truth, fill)

    def _bind(self, info: RegionInfo, native: Any) -> None:
        region = self.regions[info.region]
        native.context, native.frames = region.handle, ffi.cast("uint8_t *", region.memory.ctypes.data)

    def restore(self, region: LiveRegion, page: int, count: int) -> None:
        """Let a subclass write backups into frames that have just been filled."""

    def do_discard(self, effect: Discard) -> None:
        """Free the frames that the node has left."""
        region = self.regions[effect.region]
        if not isinstance(region, LiveRegion):
            super().do_discard(effect)
            return
        for page in np.flatnonzero(self.engine.regions[effect.region].table.states == State.INVALID).tolist():
            region.truth.overwritten(self.number, page, "discards")
            region.destroy(page)

    # -- messages ------------------------------------------------------------------------------------------

    @property
    def is_uninformed(self) -> bool:
        """True if a message has shown a death that this node has not heard of."""
        return self._heard_deaths > len(self.engine.dead)

    def send_update(self, node: int, header: Any, payload: Any) -> None:
        """Send a message for C."""
        head = bytes(ffi.buffer(header, HEADER_BYTES))
        body = bytes(ffi.buffer(payload, length)) if (length := unpack(head)[7]) else b""
        self.tell(node, UpdateMessage(head, body, len(self.engine.dead)))

    def _update_arrived(self, sender: int, message: UpdateMessage) -> None:
        self.world.note(What.MESSAGE, self.number, sender, message.header[4], len(message.payload), message)
        self._heard_deaths = max(self._heard_deaths, message.deaths)
        self.updates.receive(sender, message.header, memoryview(message.payload))

    # -- passes --------------------------------------------------------------------------------------------

    def _step(self, _: Any) -> None:
        handler, what = self.inbox.popleft()
        handler(what)
        if not (self.effects or self.engine.effects):
            self.run_pass()
        self.collect()
        self._continue(None)

    def run_pass(self) -> None:
        """Let C and the waits in Python continue."""
        progress = lib.dsm_updates_advance(self.updates.native)
        self._has_more = progress == lib.DSM_HAS_MORE
        if progress == lib.DSM_AWAITS_WORKERS and not self._is_rechecking:
            self._is_rechecking = True
            self.world.after(_RECHECK_NS, self.post, (self._recheck, None))
        if self._needs_poll:
            due: list[Any] = []
            self._has_more = True
            self.run(lambda: due.extend(self.updates.poll()))
            for then in due:
                then()
        while self._withheld and self.updates.may_acquire:
            reply = self._withheld.popleft()
            if reply.ticket in self.slots and self.slots[reply.ticket].waiting:
                super().complete(reply)

    @property
    def _needs_poll(self) -> bool:
        status = self.updates.status
        return bool(status.has_dropped or (status.has_news and status.is_watched))

    def _recheck(self, _: Any) -> None:
        self._is_rechecking = False

    def _idle(self, _: Any) -> None:
        """Only cause a pass."""

    def collect(self) -> None:
        """Take the effects of the engine, and raise the error of a callback."""
        super().collect()
        if _errors:
            error = _errors[0]
            _errors.clear()
            raise error

    def _continue(self, _: Any) -> None:
        needs_pass = bool(self.effects or self._has_more or (self._withheld and self.updates.may_acquire))
        super()._continue(None)
        if (needs_pass or self._needs_poll) and not self.inbox:
            self.post((self._idle, None))

    def complete(self, reply: Reply) -> None:
        """Wake the thread that waits for a reply, unless the node is recovering from a death."""
        if self.updates.may_acquire:
            super().complete(reply)
        else:
            self._withheld.append(reply)

    def release_memory(self, ticket: int) -> None:
        """Send and save the node's changes, as `ReleaseDriver` does; ends with `Released`."""
        self.updates.release(lambda: self.close_interval(ticket))

    def close_interval(self, ticket: int) -> None:
        """Continue a release whose changes have arrived."""
        self.engine.fence.release(ticket, self.world.now)

    def may_write(self, region: int, page: int) -> bool:
        """Return whether workers may write to a page."""
        return self.regions[region].wanted[page] & LEVEL == Level.WRITE
