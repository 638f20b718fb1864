"""The simulated manager: it drives a coherence engine as the real manager does.

A node handles one event at a time (a fault, a message, an acknowledgement, a timer), then performs the
effects of the engine strictly in order.  `Lower` takes two steps, so that workers can run in between: the
manager writes the wanted table, then reads the applied tables and waits for the workers that still have
access.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import (
    Discard,
    Effect,
    Fill,
    Kind,
    Lower,
    LowerRuns,
    Message,
    Raise,
    Send,
    SendPages,
    Wake,
    WhenSafe,
)
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.companies import ChainMessage
from simulator.failures import BackupsComplete, EpochBegan, Losses, NodeDeclaredDead, SimulatedMembership
from simulator.network import SimulatedNetwork, Transfer
from simulator.program import PIN, PREFETCH, ProgramCall
from simulator.thread import Thread
from simulator.trace import What, message_text
from simulator.truth import DISCARDED, UNFILLED, Truth
from simulator.worker import LEVEL, LOCKED, SimulatedWorker, WorkerRegion
from simulator.world import Violation, World

#: What a manager has to handle: a method, and its argument.
Event = tuple[Callable[[Any], None], Any]

_FETCH, _INVALIDATE = int(Kind.FETCH), int(Kind.INVALIDATE)


class NodeRegion:
    """The frames and the wanted table of a region on one node."""

    __slots__ = (
        "dropped",
        "fill",
        "frames",
        "number",
        "pages",
        "sending",
        "to_discard",
        "truth",
        "wanted",
        "words",
        "workers",
    )

    def __init__(self, number: int, truth: Truth, fill: int) -> None:
        self.number = number
        self.truth = truth
        self.fill = fill
        self.pages = len(truth.pages)
        self.words = truth.words
        self.frames = [[UNFILLED] * self.words for _ in range(self.pages)]
        self.wanted = bytearray(self.pages)
        self.workers: list[WorkerRegion] = []
        #: Page -> transfers whose last byte has not left.
        self.sending: dict[int, list[Transfer]] = {}
        #: Pages to discard as soon as their last byte has left.
        self.to_discard: set[int] = set()
        self.dropped = False

    def start_as_zeros(self) -> None:
        """Make the frames read as zeros."""
        self.frames = [[0] * self.words for _ in range(self.pages)]

    def send(self, sender: SimulatedNode, receiver: SimulatedNode, message: Message) -> Transfer:
        """Start to send frames."""
        transfer = Transfer(sender, receiver, message, self)
        for page in range(message.page, message.page + message.count):
            self.sending.setdefault(page, []).append(transfer)
        return transfer

    def changed(self, page: int) -> None:
        """Tear the payloads in which a frame is being sent: it has changed."""
        for transfer in self.sending.get(page, ()):
            transfer.tear(page)

    def destroy(self, page: int) -> None:
        """Return the memory of a frame."""
        self.changed(page)
        self.frames[page][:] = [DISCARDED] * self.words


class SimulatedNode:
    """One node: its manager and its frames."""

    #: Judges which pages may be lost; the same for all nodes, set by the cluster.
    losses: Losses
    membership: SimulatedMembership

    def __init__(self, world: World, network: SimulatedNetwork, number: int, engine: Engine) -> None:
        self.world = world
        self.network = network
        self.number = number
        self.engine = engine
        self.regions: dict[int, NodeRegion] = {}
        self.options: dict[int, RegionOptions] = {}
        self.workers: list[SimulatedWorker] = []
        #: Waiter -> the thread whose slot it is.
        self.slots: dict[int, Thread] = {}
        #: Worker -> its granted pins.
        self.pins: dict[SimulatedWorker, list[ProgramCall]] = {}
        #: Nodes that this one knows to be dead.  It neither sends them messages nor accepts any.
        self.closed: set[int] = set()
        #: Calls of `Engine.age` that a wait may last (0: any number), and the calls so far.
        self.timeout_ticks = None
        self.ages = 0
        #: Nanoseconds between two calls of `Engine.age`.
        self.age_interval = 0
        self._aging = False
        self.inbox: deque[Event] = deque()
        self.effects: deque[Effect] = deque()
        self._busy = False
        self._waiters = 0
        self._commands = 0
        #: Token of a `Lower` -> (worker, command) that is not acknowledged yet.
        self.lowering: dict[int, set[tuple[int, int]]] = {}
        self._alarm: int | None = None
        self.dead = False
        #: How many effects the node performs before it crashes; 0 if it does not crash.
        self.effects_left = 0
        self.replicator = Replicator(number, self.tell, self._report_filled)
        engine.leader = self.replicator.leader
        engine.is_lost = self.replicator.is_lost
        #: With replicas: as in `dsm.manager.peers.membership.Membership`.
        self.epoch = 0
        self.members: tuple[int, ...] = ()
        #: Type of a message that is not for the engine -> ``handler(sender, message)``.
        self.receivers: dict[type, Callable[[int, Any], None]] = {
            NodeDeclaredDead: lambda _, message: self.lost(message.node),
            EpochBegan: self._announced,
            BackupsComplete: lambda _, message: self.membership.replan(message),
            ChainMessage: self.replicator.receive,
        }
        #: Effects that happen immediately.
        self.actions: dict[type, Callable[[Any], None]] = {
            Send: self.do_send,
            SendPages: self.do_send_pages,
            Fill: self.do_fill,
            Raise: self.do_raise,
            Wake: self.do_wake,
            Discard: self.do_discard,
            WhenSafe: self.do_when_safe,
        }
        #: Effects that take time: what happens first, and what happens after a while.
        self.halves: dict[type, tuple[Callable[[Any], None], Callable[[Any], None]]] = {
            Lower: (self.begin_lower, self.finish_lower),
            LowerRuns: (self._begin_runs, self._finish_runs),
        }

    def add_region(self, region: RegionInfo, truth: Truth, fill: int) -> None:
        """Add a region, and map it in every worker."""
        home = self.regions[region.region] = self.make_region(region, truth, fill)
        self.options[region.region] = region.options
        self.engine.add_region(region)
        if region.members == (self.number,) and not region.options.fill:
            # The engine relies on a new memory file reading as zeros if no other node uses the region.
            home.start_as_zeros()
        for worker in self.workers:
            worker.add_region(home)
        self.collect()
        self._continue(None)

    def make_region(self, region: RegionInfo, truth: Truth, fill: int) -> NodeRegion:
        """Return the frames of a region."""
        return NodeRegion(region.region, truth, fill)

    # -- slots -------------------------------------------------------------------------------------------

    def allocate(self, thread: Thread) -> int:
        """Return a new waiter for a thread."""
        self._waiters += 1
        waiter = self._waiters
        self.slots[waiter] = thread
        if self.timeout_ticks and not self._aging:
            self._aging = True
            self.world.after(self.age_interval, self._age_due)
        return waiter

    def release(self, waiter: int) -> None:
        """Free the slot of a thread that has mapped its page."""
        self.world.note(What.FREE, self.number, self.slots[waiter].number, waiter)
        del self.slots[waiter]

    # -- event loop --------------------------------------------------------------------------------------

    def post(self, event: Event) -> None:
        """Queue an event for the manager."""
        if self.dead:
            return
        self.inbox.append(event)
        if not self._busy:
            self._busy = True
            self.world.after(self.world.pause(), self._step)

    def _step(self, _: Any) -> None:
        handler, what = self.inbox.popleft()
        handler(what)
        self.collect()
        self._continue(None)

    def collect(self) -> None:
        """Take the effects of the engine, and set a timer for its deadline."""
        engine = self.engine
        self.effects.extend(engine.take())
        deadline = engine.deadline
        if deadline is not None and (self._alarm is None or deadline < self._alarm):
            self._alarm = deadline
            self.world.at(deadline + self.world.pause(), self._ring, deadline)

    def _continue(self, _: Any) -> None:
        """Perform effects in order.  One that takes time ends before the next one begins."""
        effects = self.effects
        world = self.world
        while effects:
            effect = effects.popleft()
            world.note(What.EFFECT, self.number, len(effects), 0, 0, effect)
            halves = self.halves.get(type(effect))
            if halves is not None:
                halves[0](effect)
                world.after(world.pause(), self._second_half, effect)
                return
            self.actions[type(effect)](effect)
            if self.effects_left:
                self.effects_left -= 1
                if not self.effects_left:
                    self.crash()
                    return
        if self.inbox:
            world.after(world.pause(), self._step)
        else:
            self._busy = False

    def _second_half(self, effect: Effect) -> None:
        self.halves[type(effect)][1](effect)
        self._continue(None)

    def _ring(self, deadline: int) -> None:
        if self._alarm != deadline:
            return
        self._alarm = None
        self.post((self.tick, None))

    def tick(self, _: Any) -> None:
        """Call the engine at its deadline."""
        engine = self.engine
        self.world.note(What.TICK, self.number)
        self.poll()
        engine.tick(self.world.now)
        if engine.deadline is not None and engine.deadline <= self.world.now:
            raise Violation(
                f"node {self.number}: tick at {self.world.now} left the deadline at {engine.deadline}"
            )

    def _age_due(self, _: Any) -> None:
        self.post((self.age, None))

    def age(self, _: Any) -> None:
        """Let the engine end the waits that have lasted too long."""
        self.check_ages()
        self.ages += 1
        self.world.note(What.AGE, self.number, self.ages)
        self.engine.age(self.world.now)
        self._aging = bool(self.slots)
        if self._aging:
            self.world.after(self.age_interval, self._age_due)

    def check_ages(self) -> None:
        """Check that no wait has lasted longer than allowed."""
        for waiter, thread in self.slots.items():
            if thread.waits_for_page and 0 <= thread.asked < self.ages - self.timeout_ticks - 1:
                raise Violation(f"node {self.number}: waiter {waiter} waits too long: {thread.describe()}")

    def poll(self) -> None:
        """Tell the engine which woken threads have mapped their pages by now."""
        engine = self.engine
        for waiter in sorted(engine.steps.unmapped()):
            if waiter not in self.slots:
                self.world.note(What.APPLIED, self.number, waiter)
                engine.steps.mapped(waiter, self.world.now)

    # -- effects -----------------------------------------------------------------------------------------

    def live(self, number: int, effect: object) -> NodeRegion:
        """Return the region of an effect, which must not have been dropped."""
        home = self.regions[number]
        if home.dropped:
            raise Violation(f"node {self.number}: {effect} after the region was dropped")
        return home

    def do_send(self, effect: Send) -> None:
        """Send a message."""
        if effect.node == self.number:
            raise Violation(f"node {self.number} sends to itself: {message_text(effect.message)}")
        if self.losses.gone:
            self.losses.sends(self.number, effect)
        if effect.node not in self.closed and self.network.reaches(effect.node):
            self.network.send(self.number, effect.node, effect.message)

    def do_send_pages(self, effect: SendPages) -> None:
        """Send frames."""
        if effect.node == self.number:
            raise Violation(f"node {self.number} sends pages to itself: {message_text(effect.message)}")
        home = self.live(effect.message.region, effect)
        if self.losses.gone:
            self.losses.sends(self.number, effect)
        if effect.node not in self.closed and self.network.reaches(effect.node):
            self.network.send_pages(self.number, effect.node, effect.message, home)

    def do_fill(self, effect: Fill) -> None:
        """Fill frames with the initial value of the region."""
        home = self.live(effect.region, effect)
        for page in range(effect.page, effect.page + effect.count):
            home.truth.overwritten(self.number, page, "fills")
            home.changed(page)
            home.to_discard.discard(page)
            home.frames[page][:] = [home.fill] * home.words

    def do_raise(self, effect: Raise) -> None:
        """Let workers map pages."""
        home = self.live(effect.region, effect)
        wanted = home.wanted
        for page in range(effect.page, effect.page + effect.count):
            home.truth.raised(self.number, page, effect.level, home.frames[page])
            wanted[page] |= effect.level

    def do_wake(self, effect: Wake) -> None:
        """Wake a thread."""
        thread = self.slots.get(effect.waiter)
        if thread is None or not thread.waiting or thread.waiter != effect.waiter:
            if thread is not None and thread.worker.dead:
                self._note_pin(thread, effect.status)
                return
            raise Violation(f"node {self.number}: {effect}, but no thread waits as {effect.waiter}")
        self._note_pin(thread, effect.status)
        if effect.status == Status.PAGE_LOST:
            self.losses.check(self.number, thread, effect)
        elif effect.status == Status.PAGE_TIMEOUT and (
            self.timeout_ticks is None or self.ages - thread.asked < self.timeout_ticks
        ):
            raise Violation(f"node {self.number}: {effect} early, at age {self.ages}: {thread.describe()}")
        elif effect.status == Status.PAGE_TIMEOUT:
            self.losses.tally["waits that timed out"] += 1
        thread.woken(effect.status)

    def _note_pin(self, thread: Thread, status: int) -> None:
        """Remember a granted pin, which the manager must release if the worker dies."""
        operation = thread.program[thread.position]
        if status == Status.OK and isinstance(operation, ProgramCall) and operation.kind == PIN:
            self.pins.setdefault(thread.worker, []).append(operation)

    def do_discard(self, effect: Discard) -> None:
        """Return the memory of frames, as soon as they are sent."""
        home = self.live(effect.region, effect)
        for page in range(effect.page, effect.page + effect.count):
            home.truth.overwritten(self.number, page, "discards")
            if page in home.sending:
                home.to_discard.add(page)
            else:
                home.destroy(page)

    def begin_lower(self, effect: Lower) -> None:
        """Write the wanted table."""
        home = self.live(effect.region, effect)
        wanted = home.wanted
        level = int(effect.level)
        for page in range(effect.page, effect.page + effect.count):
            wanted[page] = min(wanted[page] & LEVEL, level)
            home.truth.lowered(self.number, page, level)

    def finish_lower(self, effect: Lower) -> None:
        """Read the applied tables, and wait for the workers that still have access."""
        self.await_workers(effect.token, self.command_workers(effect, effect.page, effect.count))

    def _begin_runs(self, effect: LowerRuns) -> None:
        for page, count in effect.runs.tolist():
            self.begin_lower(Lower(effect.region, page, count, effect.level, effect.token))

    def _finish_runs(self, effect: LowerRuns) -> None:
        commanded = [self.command_workers(effect, page, count) for page, count in effect.runs.tolist()]
        self.await_workers(effect.token, set().union(*commanded))

    def command_workers(self, effect: Lower | LowerRuns, page: int, count: int) -> set[tuple[int, int]]:
        """Command each worker that has more access, or has locked a page; return their (worker, command)."""
        home = self.regions[effect.region]
        level = int(effect.level)
        commanded: set[tuple[int, int]] = set()
        for worker, region in zip(self.workers, home.workers, strict=True):
            for byte in region.applied[page : page + count]:
                if byte & LOCKED or byte & LEVEL > level:
                    self._commands += 1
                    commanded.add((worker.number, self._commands))
                    self.world.note(What.ASK, self.number, worker.number, self._commands, effect.token)
                    worker.command(self._commands, region, page, count)
                    break
        return commanded

    def await_workers(self, token: int, commanded: set[tuple[int, int]]) -> None:
        """Tell the engine as soon as all these commands are acknowledged."""
        if token in self.lowering:
            raise Violation(f"node {self.number}: token {token} is in use")
        if commanded:
            self.lowering[token] = commanded
            return
        # No worker has access.  The engine may learn that immediately, in the middle of its effects, or
        # before or after the events that are queued.
        match self.world.random.randrange(3):
            case 0:
                self.lowered(token)
                self.collect()
            case 1:
                self.inbox.appendleft((self.lowered, token))
            case _:
                self.inbox.append((self.lowered, token))

    # -- events from workers -----------------------------------------------------------------------------

    def fault(self, what: tuple[Thread, int, int, bool]) -> None:
        """Handle a page fault."""
        thread, number, page, write = what
        if thread.worker.dead:
            return
        if self.regions[number].dropped:
            thread.woken(Status.CLOSED)
            return
        thread.asked = self.ages
        ip = thread.program[thread.position].ip
        self.engine.fault(number, page, write, thread.waiter, thread.worker.number, ip, self.world.now)

    def call(self, what: tuple[Thread, ProgramCall]) -> None:
        """Handle a prefetch, pin or unpin."""
        thread, call = what
        now = self.world.now
        if thread.worker.dead:
            return
        thread.asked = self.ages
        if self.regions[call.region].dropped:
            thread.woken(Status.CLOSED)
        elif call.kind == PREFETCH:
            self.engine.prefetch(call.region, call.page, call.count, call.write, thread.waiter, now)
        elif call.kind == PIN:
            self.engine.pin(call.region, call.page, call.count, call.write, thread.waiter, now)
        else:
            self.engine.unpin(call.region, call.page, call.count, call.write, now)
            self._forget_pin(thread.worker, call)
            thread.woken(Status.OK)

    def _forget_pin(self, worker: SimulatedWorker, call: ProgramCall) -> None:
        """Forget one pin with these arguments."""
        wanted = call.region, call.page, call.count, call.write
        for pin in self.pins[worker]:
            if (pin.region, pin.page, pin.count, pin.write) == wanted:
                self.pins[worker].remove(pin)
                return

    def cancel(self, waiter: int) -> None:
        """Cancel the call that a thread waits for."""
        thread = self.slots.get(waiter)
        if thread is not None and thread.worker.dead:
            return
        is_waiting = thread is not None and thread.waiting
        if self.engine.cancel(waiter, self.world.now) and not is_waiting:
            raise Violation(f"node {self.number}: cancel found waiter {waiter}, which does not wait")

    def worker_died(self, worker: SimulatedWorker) -> None:
        """Learn that a worker has died."""
        self.post((self._bury, worker))

    def _bury(self, worker: SimulatedWorker) -> None:
        """Remove a dead worker with its waits and pins.  Its commands count as obeyed."""
        self.world.note(What.BURIED, self.number, worker.number)
        dead = {waiter for waiter, thread in self.slots.items() if thread.worker is worker}
        for waiter in dead:
            del self.slots[waiter]
        now = self.world.now
        self.engine.worker_gone(dead.__contains__, worker.number, now)
        for call in self.pins.pop(worker, []):
            if not self.regions[call.region].dropped:
                self.engine.unpin(call.region, call.page, call.count, call.write, now)
        self.workers.remove(worker)
        for number, region in worker.regions.items():
            self.regions[number].workers.remove(region)
        for token, commanded in list(self.lowering.items()):
            commanded -= {each for each in commanded if each[0] == worker.number}
            if not commanded:
                del self.lowering[token]
                self.lowered(token)

    def acknowledged(self, what: tuple[int, int]) -> None:
        """Learn that a worker has obeyed a command."""
        self.post((self._acknowledged, what))

    def _acknowledged(self, what: tuple[int, int]) -> None:
        for token, commanded in self.lowering.items():
            if what in commanded:
                commanded.remove(what)
                if not commanded:
                    del self.lowering[token]
                    self.lowered(token)
                return

    def lowered(self, token: int) -> None:
        """Tell the engine that every worker has acknowledged a `Lower`."""
        self.world.note(What.LOWERED, self.number, token)
        self.engine.lowered(token, self.world.now)

    # -- messages ----------------------------------------------------------------------------------------

    def deliver(self, what: tuple[int, Any]) -> None:
        """Receive a message without pages."""
        self.post((self._message, what))

    def deliver_header(self, transfer: Transfer) -> None:
        """Receive the header of a message with pages."""
        self.post((self.header, transfer))

    def deliver_end(self, transfer: Transfer) -> None:
        """Receive the last byte of a message with pages."""
        self.post((self.end, transfer))

    def _message(self, what: tuple[int, Any]) -> None:
        sender, message = what
        if sender in self.closed:
            return
        if type(message) in self.receivers:
            self.receivers[type(message)](sender, message)
            return
        self.world.note(What.MESSAGE, self.number, sender, message.kind, message.page, message)
        self.check(sender, message)
        if message.kind == _FETCH or message.kind == _INVALIDATE:
            self.poll()
        if self.losses.gone:
            self.losses.gets(message)
        self.engine.message(message, self.world.now)
        if self.losses.gone:
            self.losses.answers(message, self.engine.effects)

    def check(self, sender: int, message: Message) -> None:
        """Check that a manager would accept a message."""
        region = self.engine.regions.get(message.region)
        if region and (reason := region.check(message, sender)):
            raise Violation(f"node {self.number} refuses {message_text(message)} from {sender}: {reason}")

    def header(self, transfer: Transfer) -> None:
        """Decide whether a payload goes into the frames or into scratch memory.  Its first half is here."""
        if transfer.sender.number in self.closed:
            return
        message = transfer.message
        self.check(transfer.sender.number, message)
        transfer.accepted = self.engine.accepts(message)
        self.world.note(What.HEADER, self.number, transfer.sender.number, transfer.accepted, 0, message)
        if transfer.accepted:
            self.store(transfer, transfer.region.words // 2)

    def end(self, transfer: Transfer) -> None:
        """Store the pages of a complete payload that are still wanted."""
        if transfer.sender.number in self.closed:
            return
        message = transfer.message
        what = What.RECEIVED if transfer.accepted else What.DRAINED
        self.world.note(what, self.number, transfer.sender.number, message.page, message.count, message)
        self.store(transfer, transfer.region.words)
        self.engine.message(message, self.world.now)

    def store(self, transfer: Transfer, words: int) -> None:
        """Store the first `words` words of each page that is still wanted."""
        message = transfer.message
        for first, count in self.engine.wanted_runs(message):
            if first < message.page or first + count > message.page + message.count:
                raise Violation(f"wanted_runs of {message_text(message)} names pages {first} + {count}")
            self.store_run(transfer, first, count, words)

    def store_run(self, transfer: Transfer, first: int, count: int, words: int) -> None:
        """Store the first `words` words of some pages of a payload."""
        message = transfer.message
        home = self.regions[message.region]
        for page in range(first, first + count):
            home.truth.overwritten(self.number, page, "receives into")
            home.changed(page)
            home.to_discard.discard(page)
            home.frames[page][:words] = transfer.payload[page - message.page][:words]

    def sent(self, transfer: Transfer) -> None:
        """Release the frames of a transfer whose last byte has left."""
        message = transfer.message
        self.world.note(What.SENT, self.number, transfer.receiver.number, message.page, 0, message)
        home = transfer.region
        for page in range(message.page, message.page + message.count):
            transfers = home.sending[page]
            transfers.remove(transfer)
            if not transfers:
                del home.sending[page]
                if page in home.to_discard:
                    home.to_discard.remove(page)
                    home.destroy(page)

    # -- companies ---------------------------------------------------------------------------------------

    def tell(self, number: int, message: object) -> None:
        """Send a message to one of a node's `receivers`."""
        if number not in self.closed:
            self.network.send(self.number, number, message)

    def run(self, step: Callable[[], None]) -> None:
        """Run a step of replication in the engine."""
        self.engine.run(step, self.world.now)
        self.collect()

    def do_when_safe(self, effect: WhenSafe) -> None:
        """Wait for the backups of a company."""
        self.replicator.when_safe(effect.company, lambda: self.run(effect.then))

    def _report_filled(self, company: int, term: int) -> None:
        self.tell(0, BackupsComplete(company, term))

    def _announced(self, sender: int, began: EpochBegan) -> None:
        if began.epoch > self.epoch:
            self.adopt(began)

    def adopt(self, began: EpochBegan) -> None:
        """Begin an epoch, in the same order as a manager."""
        dead = sorted(set(self.members) - set(began.nodes))
        self.epoch, self.members = began.epoch, began.nodes
        for number in dead:
            self.close(number)
        for number in began.nodes:
            if number != self.number:
                self.tell(number, began)
        self.take_epoch(began)
        for number in dead:
            self.lost(number)

    def take_epoch(self, began: EpochBegan) -> None:
        """Pass a new group configuration to the node's services."""
        self.replicator.update(began.group_config)

    # -- dead nodes --------------------------------------------------------------------------------------

    def suspect(self, number: int) -> None:
        """Learn that a node has been silent for a while.  Only node 0 may act on that."""

    def lost(self, number: int) -> None:
        """Learn that node 0 has declared a node dead."""
        self.world.note(What.LOST, self.number, number)
        self.close(number)
        self.losses.hears(self.engine, number)
        self.engine.node_lost(number, self.world.now)

    def close(self, number: int) -> None:
        """Close the links to and from a dead node."""
        self.closed.add(number)
        self.network.closed(self.number, number)

    def crash(self, _: Any = None) -> None:
        """Crash with all workers and frames."""
        if self.dead:
            return
        self.world.note(What.CRASH, self.number)
        self.dead = True
        for worker in self.workers:
            worker.end()
        self.world.forget([self, *self.workers, *[t for worker in self.workers for t in worker.threads]])
        self.losses.node_gone(self.number)
        self.network.crashed(self.number)

    # -- the end of a region -----------------------------------------------------------------------------

    def drop_region(self, number: int) -> None:
        """Learn that a region was destroyed."""
        self.post((self._drop, number))

    def _drop(self, number: int) -> None:
        self.world.note(What.DROP, self.number, number)
        home = self.regions[number]
        self.engine.drop_region(number)
        home.dropped = True
        home.truth.forget(self.number)
        for worker in self.workers:
            self.world.after(self.world.pause() * 5, worker.close_region, number)
