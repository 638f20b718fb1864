"""A node of the update protocol: the real engine, with frames, access tables and one worker for each thread.

`Node.apply` takes an input, which is a tuple that starts with the name of a method.  It returns the messages
that the node sends.  `Node.inputs` lists the inputs that come from inside the node.
"""

from __future__ import annotations

from collections import deque
from functools import partial

import numpy as np
from msgspec.structs import replace

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Discard, Evicted, Level, Send, Wake
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.updates import node as updates_module
from dsm.protocol.wire.header import HEADER_BYTES, unpack
from dsm.protocol.wire.updates import UpdateKind
from simulator.updates.barrier import Barrier
from simulator.updates.changes import Changes
from simulator.updates.program import FILL
from simulator.world import Violation

_FREED = 0xEE
_MOST_PASSES = 1000
_VALID = frozenset((State.SHARED, State.EXCLUSIVE, State.DORMANT))
#: The node whose C code is running.
_running: list[Node] = []


class Memory:
    """The frames of a region, the access that the manager wants, and the access of each worker."""

    def __init__(self, program, workers):
        self.page_size = program.page_size
        aligned = np.zeros(program.pages * program.page_size + 64, np.uint8)
        start = -aligned.ctypes.data % 64
        self.frames = aligned[start : start + program.pages * program.page_size]
        self.wanted = bytearray(program.pages)
        self.applied = [bytearray(program.pages) for _ in range(workers)]

    def page(self, page):
        return self.frames[page * self.page_size :][: self.page_size]


def _memory(region):
    return _running[-1].memory[region.number]


def _send(_, node, header, payload):
    head = bytes(ffi.buffer(header, HEADER_BYTES))
    length = unpack(head)[7]
    _running[-1].send(node, "on_update", head, bytes(ffi.buffer(payload, length)) if length else b"")


def _grant(region, page, count, level):
    wanted = _memory(region).wanted
    wanted[page : page + count] = bytes(it | level for it in wanted[page : page + count])


def _revoke(region, page, count, level):
    wanted = _memory(region).wanted
    wanted[page : page + count] = bytes(it & level for it in wanted[page : page + count])


def _is_revoked(region, page, count, level):
    return all(max(applied[page : page + count]) <= level for applied in _memory(region).applied)


def _load(region, offset, to, count):
    ffi.memmove(to, _memory(region).frames[offset : offset + count], count)


def _store(region, offset, source, count):
    _memory(region).frames[offset : offset + count] = (
        np.frombuffer(ffi.buffer(source, count), "u1") if source else 0
    )


def _prepare(region, page, count, is_untouched):
    _memory(region).frames[page << region.page_shift : page + count << region.page_shift] = FILL
    return True


def _host():
    functions = {
        "send": _send,
        "is_congested": lambda _, node: node in _running[-1].congested,
        "is_uninformed": lambda _: _running[-1].is_uninformed,
        "grant": _grant,
        "revoke": _revoke,
        "is_revoked": _is_revoked,
        "load": _load,
        "store": _store,
        "prepare": _prepare,
    }
    types = dict(ffi.typeof("struct dsm_update_host").fields)
    callbacks = {name: ffi.callback(types[name].type, function) for name, function in functions.items()}
    return ffi.new("struct dsm_update_host *", callbacks), callbacks


_HOST, _CALLBACKS = _host()


class Thread:
    """A thread that runs its steps in a worker of its own."""

    def __init__(self, steps):
        self.steps = deque(steps)
        #: None, or what it waits for: "memory", ("barrier", round) or ("signal", number).
        self.awaits = None
        self.pins = []


class Node:
    """With `is_eager`, the manager finishes its pending work after each input.  `truth` checks its copies."""

    def __init__(self, number, program, is_eager, truth=None):
        self.number, self._is_eager, self._truth = number, is_eager, truth
        self.threads = [Thread(steps) for steps in program.threads[number]]
        self.memory = {it: Memory(program, len(self.threads)) for it in range(1, program.regions + 1)}
        self.congested, self._signals, self._sent, self._own = set(), set(), [], deque()
        #: Threads whose synchronization has ended, while this node is behind.
        self._withheld = []
        #: The nodes with which threads have lost pages.
        self._blamed = set()
        #: The most deaths that the sender of any message has known of.
        self._heard_deaths = 0
        self._has_work = False
        self._keeps_log = program.has_races
        self._round = ffi.new("uint32_t *")
        code = updates_module.lib
        native = ffi.gc(code.dsm_updates_new(number, _HOST, self._round), code.dsm_updates_free)
        self.engine = Engine(number)
        self._changes = Changes(number) if program.is_checked else None
        if program.is_checked:
            self.engine.enable_race_check()
        self.engine.nodes = tuple(program.threads)
        self.updates = self.engine.updates = updates_module.Updates(native, self._round, self._bind)
        self.updates.status.tolerated_waste = 0
        self.barrier = Barrier(number, program.parties, self.updates, self.send, partial(self._answer, 0))
        _running.append(self)
        for region in self.memory:
            self._add_region(region, program)
        _running.pop()

    def _bind(self, info, native):
        native.frames = ffi.cast("uint8_t *", self.memory[info.region].frames.ctypes.data)

    def _add_region(self, number, program):
        size, fill = program.pages * program.page_size, bytes([FILL] * program.is_filled)
        options = RegionOptions(size, None, program.page_size, "release", fill=fill)
        options = replace(options, home=program.home)
        self.engine.add_region(
            RegionInfo(number, options, ADDRESS_LOW, program.members or tuple(program.threads))
        )
        region = self.engine.regions[number]
        placement = region.placement
        placement.chunk_pages = placement.native.chunk_pages = placement.native.run_pages = (
            program.chunk_pages
        )

    def close(self):
        """Free the memory that C has allocated for the regions."""
        _running.append(self)
        for number in self.memory:
            self.engine.drop_region(number)
        _running.pop()

    # -- inputs and outputs --------------------------------------------------------------------------------

    @property
    def must_end(self):
        """True if the manager would shut down.  The node must then crash."""
        return self.updates.status.is_stale

    @property
    def is_uninformed(self):
        return self._heard_deaths > len(self.engine.dead)

    def inputs(self):
        """Return the inputs that this node's threads, workers and manager could make next."""
        found = [("step", index) for index, it in enumerate(self.threads) if it.steps and not it.awaits]
        for worker in range(len(self.threads)):
            levels = ((it.applied[worker], it.wanted) for it in self.memory.values())
            if any(int.from_bytes(applied) & ~int.from_bytes(wanted) for applied, wanted in levels):
                found.append(("run_commands", worker))
        return [*found, ("advance",)] if self._has_work else found

    def apply(self, what):
        """Handle one input; return the messages that it causes, as (receiver, input)."""
        _running.append(self)
        try:
            self._has_work = True
            if not self._keeps_log:
                self._forget_log()
            getattr(self, what[0])(*what[1:])
            self._perform()
            if self._is_eager:
                self._finish_work()
        finally:
            _running.pop()
        sent, self._sent = self._sent, []
        return sent

    def _finish_work(self):
        for _ in range(_MOST_PASSES):
            if not self._has_work:
                return
            self.advance()
            self._perform()
        raise Violation(f"node {self.number} never finishes its work")

    def _forget_log(self):
        """Act as if the log of timestamps had overflowed, because it hides bugs in the order of changes."""
        for region in self.engine.regions.values():
            for page in range(region.native.pages):
                region.native.copies[page].change = 0

    def send(self, node, method, *arguments):
        if node == self.number:
            self._own.append((method, *arguments))
        elif node not in self.engine.dead:
            self._sent.append(
                (node, ("receive", self.number, (self._round[0], len(self.engine.dead)), method, *arguments))
            )

    def receive(self, sender, news, method, *arguments):
        if sender in self.engine.dead:
            return
        self._round[0], self._heard_deaths = map(max, news, (self._round[0], self._heard_deaths))
        if method == "on_update":
            self.updates.receive(sender, arguments[0], memoryview(arguments[1]))
            if self._truth and arguments[1]:
                self._truth.check(self)
        else:
            self._call(method, *arguments)

    def _call(self, method, *arguments):
        getattr(self if hasattr(self, method) else self.barrier, method)(*arguments)

    def on_coherence(self, message):
        self.engine.message(message, 0)

    def advance(self):
        """Run one pass of the manager's wait."""
        status = self.updates.status
        self._has_work = updates_module.lib.dsm_updates_advance(self.updates.native) == lib.DSM_HAS_MORE
        if status.has_dropped or (status.has_news and status.is_watched):
            self._has_work, due = True, []
            self.engine.run(lambda: due.extend(self.updates.poll()), 0)
            for then in due:
                then()
        if self._truth and self.engine.dead and self.updates.may_acquire:
            self._truth.check_recovered(self)
        while self._withheld and self.updates.may_acquire:
            thread = self.threads[self._withheld.pop(0)]
            if self._truth and thread.awaits[0] == "barrier":
                self._truth.passed(self, thread.awaits[1])
            thread.awaits = None

    def _perform(self):
        while self._own or self.engine.effects:
            self._has_work = True
            if self._own:
                self._call(*self._own.popleft())
            for effect in self.engine.take():
                self._EFFECTS[type(effect)](self, effect)
        for thread in self.threads:
            for pin in thread.pins:
                levels = self.memory[pin.region].wanted[pin.offset : pin.offset + pin.count]
                if min(levels) < (Level.WRITE if pin.value else Level.READ) and not self._has_lost(pin):
                    raise Violation(f"node {self.number} has revoked a page of {pin}")

    def _has_lost(self, pin):
        return self.engine.regions[pin.region].table.owners[pin.offset : pin.offset + pin.count].max() >= LOST

    def _woken(self, effect):
        thread = self.threads[effect.waiter]
        thread.awaits, step = None, thread.steps[0]
        if effect.status == Status.PAGE_LOST:
            self._blamed.add(effect.peer)
            thread.steps.clear()
        elif effect.status != Status.OK:
            raise Violation(f"{step} on node {self.number} has ended with {effect}")
        elif step.kind not in ("load", "store"):
            thread.pins += [step] * (step.kind == "pin")
            thread.steps.popleft()

    def _discard(self, effect):
        memory, table = self.memory[effect.region], self.engine.regions[effect.region].table
        for page in np.flatnonzero((table.states == State.INVALID) & (table.copies["version"] > 0)).tolist():
            if any(applied[page] for applied in memory.applied):
                raise Violation(f"node {self.number} frees page {page} while a worker has it mapped")
            memory.page(page)[:] = _FREED

    _EFFECTS = {  # noqa: RUF012
        Wake: _woken,
        Discard: _discard,
        Evicted: lambda self, effect: self._woken(Wake(effect.ticket, Status.OK)),
        Send: lambda self, effect: self.send(effect.node, "on_coherence", effect.message),
    }

    # -- what the cluster does to a node -------------------------------------------------------------------

    def set_congested(self, node, is_congested):
        self.congested = self.congested | {node} if is_congested else self.congested - {node}

    def close_barrier(self):
        self.barrier.close()

    def learn_of_death(self, node):
        self.engine.node_lost(node, 0)
        self.barrier.close()

    def lend_barrier(self):
        for node, arguments in self.barrier.lend().items():
            self.send(node, "on_branch", *arguments)

    def greet(self, node):
        """Send an empty update, so that later ones to this node can rely on a round."""
        header = bytearray(HEADER_BYTES)
        header[4:6] = UpdateKind.UPDATE, 1
        self.send(node, "on_update", bytes(header), b"")

    # -- workers -------------------------------------------------------------------------------------------

    def run_commands(self, worker):
        for memory in self.memory.values():
            memory.applied[worker][:] = bytes(map(min, memory.applied[worker], memory.wanted))

    def _answer(self, index):
        self.updates.status.acquires = (self.updates.status.acquires + 1) % 256
        self._withheld.append(index)

    def on_signal(self, number):
        self._signals.add(number)
        for index, thread in enumerate(self.threads):
            if thread.awaits == ("signal", number):
                self._answer(index)

    def step(self, index):
        thread, engine = self.threads[index], self.engine
        step = thread.steps[0]
        if step.kind in ("load", "store"):
            self._access(index, step)
            return
        thread.awaits = "memory"
        if step.kind == "evict":
            engine.evict(step.region, step.offset, step.count, index, 0)
        elif step.kind == "rehome":
            engine.rehome(step.region, step.offset, step.count, index, 0)
        elif step.kind in ("pin", "prefetch"):
            getattr(engine, step.kind)(step.region, step.offset, step.count, bool(step.value), index, 0)
        else:
            self._synchronize(index, thread.steps.popleft())

    def _synchronize(self, index, step):
        thread = self.threads[index]
        if step.kind == "unpin":
            thread.pins.remove(step._replace(kind="pin"))
            self.engine.unpin(step.region, step.offset, step.count, bool(step.value), 0)
            thread.awaits = None
        elif step.kind == "read_ahead":
            runs = np.array([[step.offset, step.count]])
            self.engine.regions[step.region].waits.ask_runs(runs, bool(step.value))
            thread.awaits = None
        elif step.kind == "barrier":
            thread.awaits = "barrier", self.barrier.rounds
            if self._truth:
                self._truth.arrived(self.number, self.barrier.rounds)
            self.barrier.arrive()
        elif step.kind == "release":
            self.release(partial(setattr, thread, "awaits", None))
        elif step.kind == "wait":
            thread.awaits = "signal", step.value
            if step.value in self._signals:
                self._answer(index)
        else:
            self.release(partial(self._signal, index, step))

    def _signal(self, index, step):
        self.threads[index].awaits = None
        self.send(step.count, "on_signal", step.value)

    def _access(self, index, step):
        memory, is_store = self.memory[step.region], step.kind == "store"
        page, need = step.offset // memory.page_size, Level.WRITE if is_store else Level.READ
        if memory.applied[index][page] < need:
            if memory.wanted[page] < need:
                self.threads[index].awaits = "memory"
                self.engine.fault(step.region, page, is_store, index, index, 0, 0)
                return
            memory.applied[index][page] = memory.wanted[page]
        if is_store:
            if self._changes:
                self._changes.stored(step, memory.frames)
            memory.frames[step.offset : step.offset + step.count] = step.value
            if self._truth:
                self._truth.stored(self.number, page, step)
        elif step.value not in (None, found := memory.frames[step.offset]):
            raise Violation(f"node {self.number} has loaded {found} instead of {step.value} from {step[1:3]}")
        self.threads[index].steps.popleft()

    # -- checks --------------------------------------------------------------------------------------------

    def unfinished(self):
        """Describe what this node still waits for.  After a death, threads may wait for others forever."""
        has_excuse = bool(self.engine.dead)
        found = [
            f"thread {index} waits for {thread.awaits} before {next(iter(thread.steps), None)}"
            for index, thread in enumerate(self.threads)
            if thread.awaits and not (has_excuse and isinstance(thread.awaits, tuple))
        ]
        found += ["a release or a loan has not ended"] * bool(self.updates._callbacks)
        found += [f"it blames node {node} for a loss" for node in self._blamed - self.engine.dead]
        _running.append(self)
        found += ["it is behind, or still recovering"] * (not self.updates.may_acquire)
        _running.pop()
        states = (state for it in self.engine.regions.values() for state in it.table.states.tolist())
        found += [f"a page is {State(it).name}" for it in set(states) & {State.READING, State.INVALIDATING}]
        return tuple(found)

    def has_copy(self, region, page):
        native = self.engine.regions[region].native
        return native.states[page] in _VALID and native.owners[page] < LOST

    def may_differ(self, region, page):
        flags = self.engine.regions[region].native.copies[page].flags
        return bool(flags & (lib.DSM_MUST_LEAVE | lib.DSM_IS_FROZEN))

    def copies(self):
        """Return the contents of this node's copies, and whether a death has made them read-only."""
        return {
            (region, page): (memory.page(page).tobytes(), self.may_differ(region, page))
            for region, memory in self.memory.items()
            for page in range(len(memory.wanted))
            if self.has_copy(region, page)
        }

    def release(self, then=lambda: None):
        time = self._truth and self._truth.time
        due = self._changes and self._changes.due()

        def released():
            if self._changes and not self.engine.dead:
                self._changes.check(self.updates.native, due)
            if self._truth:
                self._truth.released(self.number, time)
            then()

        self.updates.release(released)
