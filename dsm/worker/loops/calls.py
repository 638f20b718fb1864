"""The sequence of a parallel call: `Dispatcher` on rank 0, and `serve` on the others.

1. Rank 0 announces the call.  This round orders memory at its start.
2. Every rank runs the function.  One that fails cancels it on the others.
3. All ranks exchange how it has ended, which orders memory again.  A number or None travels in this round.
4. Only if a rank has a larger result, output, notes or an error, rank 0 gathers the reports.

Each of the two rounds belongs to its own group of all ranks, so the function cannot break them.  In step 3,
the other ranks also arrive for step 1 of the next call, which then waits for no message from them.

A death breaks both groups.  The other ranks therefore hold a unit of a bounded semaphore while they serve, so
that rank 0 can still wait until each has left the function or died.
"""

import contextlib
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Container, Sequence
from types import FrameType, FunctionType
from typing import Any

import msgspec
import numpy as np

from dsm._native import lib
from dsm.base.types import CALL_FINISH, CALL_START, JOB_BARRIER
from dsm.errors import BrokenBarrierError, DSMError, UsageError
from dsm.profiling.frames import program_place
from dsm.worker.collectives import encoding
from dsm.worker.collectives.operations import Collectives
from dsm.worker.collectives.rounds import Rounds
from dsm.worker.loops import reports, runners
from dsm.worker.loops.cancellation import Cancelled, Watch
from dsm.worker.loops.items import RootItems
from dsm.worker.loops.position import PositionSampler
from dsm.worker.loops.process.forwarding import Inbox, Outbox
from dsm.worker.loops.rank import Rank
from dsm.worker.loops.receiver import Receiver
from dsm.worker.loops.reports import Report
from dsm.worker.loops.sender import Sender
from dsm.worker.loops.state.messages import Message, Note
from dsm.worker.runtime import calls
from dsm.worker.synchronization import Atomic, Semaphore, locks, objects
from dsm.worker.synchronization.contributions import show_ranks

#: `signal.signal` converts its arguments to enums, which takes as long as a fifth of a barrier.
_set_handler: Callable[[int, Any], Any] = sys.modules["_signal"].signal
_get_handler: Callable[[int], Any] = sys.modules["_signal"].getsignal
#: Setting a handler removes the shim's wrapper, without which Ctrl-C cannot end a page fault.
_wrap_handler = lib.dsm_wrap_interrupts

_encode = msgspec.msgpack.Encoder().encode
#: In the first round, rank 0 brings the call's number, runner, `Message` and line, or else one of these.
_LARGE_CALL, _END_OF_JOB = 1, 2
#: In the second round, a rank brings None if that is its result.  Otherwise, it brings its rank, the kind
#: of its outcome, and any number that it has returned.
type _Outcome = tuple[int, int, Any]
#: Rank 0's result, exception and notes, the outcomes of all ranks, and any reports.
type _Ending = tuple[Any, BaseException | None, list[Note], list[_Outcome], list[Any]]
_NUMBER_TYPES = (float, int, bool, np.float64, np.int64)
_REPORT, _FAILURE = len(_NUMBER_TYPES), len(_NUMBER_TYPES) + 1
#: Seconds for which the end of the job waits for the other ranks.
_DISMISS_S = 5.0
_START_AGAIN = "Arrays on living nodes remain readable. Save them, and call dsm.start() again"


class _Side:
    """What both sides have.  All ranks of the job must create one."""

    def __init__(self, rank: Rank, tick: Callable[[], None]) -> None:
        groups = rank.groups
        self._rank, self._job, self._cluster = rank, groups.job, rank.attachment.cluster
        serving = rank.objects.get("semaphore", f"{JOB_BARRIER}.serving", self._job.size, True)
        self._serving = Semaphore(self._cluster, serving, None)
        if self._job.rank:
            self._serving.acquire()
        start, group = (groups.split(self._job, 0, None, None, it) for it in (CALL_START, CALL_FINISH))
        assert start is not None and group is not None
        #: The group for the start of each call, and the one for everything else.
        self._start: Collectives = start
        self._group: Collectives = group
        self._size = self._group.size
        self._watch = Watch(self._atomic, self._job.rank, tick)
        self._job.barriers.returned_ranks = self._watch.returned_ranks  # only in later groups

    def _atomic(self, name: str) -> Atomic:
        opened = self._rank.objects.get("atomic", f"{JOB_BARRIER}.{name} call")
        return Atomic(self._cluster, opened, relaxed=True)

    def _execute(self, runner: int, given: Sequence[Any]) -> Any:
        """Run the function, and release what it leaves acquired."""
        held, units = self._rank.held.holds, objects.units_taken
        kept = set(held) if held else ()
        if units:
            units.clear()
        try:
            result = self._watch.run(runners.RUNNERS[runner], self._rank.job, given)
            if (held or units) and (left := self._release_acquired(kept)):
                raise UsageError(
                    f"the function has returned without releasing {' and '.join(left)}, so other ranks could "
                    "wait forever. Acquire it in a with statement"
                )
            self._rank.check_objects()
        except BaseException as error:
            self._watch.end()
            is_cancelled = self._watch.is_cancelled
            try:
                # An interrupt can replace the exception of a failed access before Python has created it.
                # That error would stay queued, and fail an unrelated access after this call.
                self._rank.attachment.raiser.check()
            except DSMError:
                if not is_cancelled:
                    raise
            finally:
                self._watch.cancel()
                self._release_acquired(kept)
            if is_cancelled:  # an error in cleanup code must not hide that of the first rank
                raise Cancelled from error
            raise
        return result

    def _release_acquired(self, kept: Container[tuple[int, int]]) -> list[str]:
        """Release the function's units of semaphores and its locks, and return their descriptions."""
        rank = self._rank
        return objects.return_units() + locks.release_own(self._cluster, rank.objects, rank.held, kept)

    def _loss(self, rounds: Rounds) -> BrokenBarrierError:
        """Return the error for a round that lacks items."""
        lost = sorted(set(range(self._size)) - set(rounds.ranks))
        return BrokenBarrierError(f"the job has lost {show_ranks(lost)}" if lost else "the node is closed")

    def _end(self, outcome: _Outcome | None, report: Report | None) -> tuple[list[_Outcome], list[Any]]:
        """Return the outcomes that are not None and, on rank 0, any reports."""
        items = self._group.rounds.swap(_encode(outcome))
        if len(items) < self._size:
            raise self._loss(self._group.rounds)
        self._watch.end()
        outcomes, has_reports = [], False
        for item in items:
            if item is not None:
                outcomes.append(item)
                has_reports |= item[1] >= _REPORT
        if not has_reports:
            return outcomes, []
        if any(kind == _FAILURE for _, kind, _ in outcomes):  # no rank is in this function or the next one
            self._rank.groups.repair(spared=(self._start, self._group))
        return outcomes, self._group.gather(report and tuple(report), 0, None) or []


class Dispatcher(_Side):
    """Rank 0.  `after_close` runs once its node has been closed.  See `Sender` for `settings`."""

    def __init__(self, rank: Rank, settings: dict[str, Any]) -> None:
        self._inbox = Inbox(rank.memory)
        super().__init__(rank, self._tick)
        self.after_close = contextlib.ExitStack()
        self.sender = Sender(settings)
        encoding.codec = self.sender.codec
        self._thread = os.getpid(), threading.get_ident()
        self._interrupts = 0
        #: The line of the running call.
        self._place = "", 0
        #: Why the job cannot run further calls, if it cannot.
        self.damage = ""
        self.sampler = PositionSampler(rank.attachment, rank.regions, rank.is_serial)

    @property
    def is_own(self) -> bool:
        """False in a forked child."""
        return self._thread[0] == os.getpid()

    def check_thread(self) -> None:
        """Only the main thread can be interrupted."""
        if self._thread != (os.getpid(), threading.get_ident()):
            raise UsageError(
                "cannot make a parallel call from another thread or a child process. Make it in the thread "
                "that has called dsm.start()"
            )

    def call(self, runner: int, given: Sequence[Any], labels: Sequence[str], columns: Any) -> list[Any]:
        """Run a function on all ranks, and return its results.  With `columns`, return those of the items."""
        if self.damage:
            raise BrokenBarrierError(f"cannot make a parallel call: {self.damage}. {_START_AGAIN}")
        calls.check_unpinned("cannot make a parallel call")
        self._place = program_place(sys._getframe(3))  # above the method of `Node`, and its `_dispatch`
        sender, items = self.sender, columns and RootItems(self._rank.memory, self._size, columns)
        try:
            message = sender.pack(given, labels, items)
            ending = self._run_uninterrupted(runner, message, (*given, items) if items else given)
            results = self._results(runner, *ending)
            return items.collect(results, sender.codec) if items else results
        finally:
            if items:
                items.close()
            sender.finish()

    def _run_uninterrupted(self, runner: int, message: Message, given: Sequence[Any]) -> _Ending:
        """Count interrupts instead of raising them."""
        self._watch.begin(self._watch.number + 1)
        self._interrupts = 0
        if _get_handler(signal.SIGINT) is not signal.default_int_handler:
            return self._run(runner, message, given)
        try:
            _set_handler(signal.SIGINT, self._on_interrupt)
            _wrap_handler()
            return self._run(runner, message, given)
        finally:
            _set_handler(signal.SIGINT, signal.default_int_handler)
            _wrap_handler()

    def _run(self, runner: int, message: Message, given: Sequence[Any]) -> _Ending:
        result = failure = None
        notes: list[Note] = []
        try:
            call = self._watch.number, runner, message, self._place
            data = None if message[-1] else _encode(call)  # large parts travel as arrays
            if data and len(data) < self._start.rounds.root_room:
                self._announce(data)
            else:
                self._announce(_encode(_LARGE_CALL))
                self._group.broadcast(call, 0, None)
            self.sender.commit()
            try:
                result = self._execute(runner, given)
                notes = self.sender.inspect()
            except BaseException as error:
                failure = error
                if type(error) is KeyboardInterrupt:  # one that ends a page fault bypasses the handler
                    self._interrupts = self._interrupts or 1
                self._watch.cancel()
            outcomes, received = self._end(None if failure is None else (0, _FAILURE, None), None)
        except BaseException as error:
            self._watch.end()
            self._watch.cancel()
            if not isinstance(error, DSMError):
                self.damage = "an earlier one was abandoned while other ranks were still in it"
                raise
            self.damage = self._deaths() or _reason(error)
            if isinstance(error, BrokenBarrierError):  # the other ranks get it too
                with contextlib.suppress(DSMError):
                    self._serving.acquire(self._size)
            if self._rank.attachment.lost:
                raise
            raise BrokenBarrierError(f"the parallel call failed: {self.damage}. {_START_AGAIN}") from error
        return result, failure, notes, outcomes, received

    def _results(
        self, runner: int, own: Any, failure: BaseException | None, notes: list[Note],
        outcomes: list[_Outcome], received: list[Any],
    ) -> list[Any]:  # fmt: skip
        results: list[Any] = [None] * self._size
        for rank, kind, number in outcomes:
            if kind < _REPORT:
                results[rank] = _NUMBER_TYPES[kind](number)
        results[0] = own
        has_failed = True
        try:
            if received or self._interrupts:
                self._read_reports(received, failure, results, notes)
            has_failed = False
        finally:
            self.sender.settle(notes, runner == runners.ONCE, has_failed)
        return results

    def _deaths(self) -> str:
        """The other ranks exit after a death, and a barrier's error may name one of them."""
        with contextlib.suppress(DSMError):
            if dead := self._rank.attachment.dead_ranks():
                return f"{show_ranks(sorted(dead))} {'has' if len(dead) == 1 else 'have'} died"
        return ""

    def _announce(self, data: bytes, timeout: float | None = None) -> None:
        rounds = self._start.rounds
        rounds.announce(data, timeout)
        if len(rounds.ranks) < self._size:
            raise self._loss(rounds)

    def _read_reports(
        self, received: list[Any], failure: BaseException | None, results: list[Any], notes: list[Note]
    ) -> None:
        failures = [] if failure is None else [failure]
        sent = [(rank, Report(*fields)) for rank, fields in enumerate(received) if fields]
        for _, report in sent:
            notes += report.notes
            self._inbox.show(report.output)
        failures += [report.read(rank, self.sender.codec) for rank, report in sent if report.trace]
        if self._interrupts:
            raise failure if type(failure) is KeyboardInterrupt else KeyboardInterrupt
        if failures:
            first = min(failures, key=_is_consequence)
            _drop_consequences(failure, first)
            raise first
        for rank, report in sent:
            results[rank] = report.read(rank, self.sender.codec)

    def _tick(self) -> None:
        """Show log records.  Cancel the call after a death, which a rank in the function would miss."""
        with contextlib.suppress(DSMError):  # the next tick continues
            self._inbox.poll()
        if self._rank.attachment.dead_ranks():
            self._watch.cancel()

    def _on_interrupt(self, _: int, frame: FrameType | None) -> None:
        """Keep the rounds intact, unless the user insists."""
        self._interrupts += 1
        if self._interrupts > 1:
            raise KeyboardInterrupt
        self._watch.cancel()
        self._watch.interrupt(KeyboardInterrupt(), frame)

    def dismiss(self, is_idle: bool) -> None:
        """Let the other ranks exit.  During a call, only the end of this rank tells them."""
        try:
            self.sampler.stop()
            if is_idle and not self.damage:
                self.damage = "the job has ended"
                with contextlib.suppress(DSMError):
                    self._announce(_encode(_END_OF_JOB), _DISMISS_S)
        finally:
            encoding.codec = None
            self._watch.close()


def _is_consequence(error: BaseException) -> tuple[bool, bool]:
    return isinstance(error, Cancelled), isinstance(error, BrokenBarrierError)


def _drop_consequences(own: BaseException | None, raised: BaseException) -> None:
    """Drop the tracebacks that another rank's failure has caused on rank 0.

    Their frames refer to their exceptions, so the callers' arrays would stay until a garbage collection.
    """
    is_hidden = own is not raised
    seen = {id(sys.exception())}  # the chain ends with the exception that the caller is handling
    while own is not None and id(own) not in seen:
        seen.add(id(own))
        if is_hidden or type(own) is Cancelled:
            own.__traceback__ = None
        own = own.__context__


def _reason(error: DSMError) -> str:
    """Omit the barrier, which the program does not know, and the advice about it."""
    text = str(error)
    return (text.partition(": ")[2] if text.startswith("waiting") else text).partition(". ")[0]


@functools.lru_cache(1024)
def _caller_at(file: str, line: int) -> Callable[..., None]:
    """Return a function that calls another one from the script's line, so that profiles show that line."""
    code = (lambda function, *args: function(*args)).__code__
    return FunctionType(code.replace(co_filename=file, co_firstlineno=line) if file else code, {})


class _Server(_Side):
    def __init__(self, rank: Rank, output: Outbox) -> None:
        super().__init__(rank, output.flush)
        self._output = output
        self._receiver = Receiver(self._job.rank)
        encoding.codec = self._receiver.codec

    def serve(self) -> None:
        try:
            while (call := self._next_call()) != _END_OF_JOB:
                number, runner, message, place = call
                _caller_at(*place)(self._take_part, number, runner, message)
        except DSMError:
            self._watch.cancel()
            self._serving.release()
            raise
        finally:
            self._watch.close()

    def _take_part(self, number: int, runner: int, message: Message) -> None:
        self._watch.begin(number)
        outcome, report = self._run(runner, message)
        self._start.barriers.arrive_early()
        self._end(outcome, report)
        self._receiver.tidy(is_setup=runner == runners.ONCE)

    def _next_call(self) -> Any:
        items = self._start.rounds.listen()
        if not items:
            raise self._loss(self._start.rounds)
        return self._group.broadcast(None, 0, None) if items[0] == _LARGE_CALL else items[0]

    def _run(self, runner: int, message: Message) -> tuple[_Outcome | None, Report | None]:
        receiver, notes = self._receiver, list[Note]()
        try:
            result = self._execute(runner, receiver.unpack(message))
            notes = receiver.inspect(has_failed=False)
            if not (notes or self._output.pieces):
                kind = type(result)
                if result is None:
                    return None, None
                if kind in _NUMBER_TYPES and (kind is not int or result.bit_length() < 64):
                    number = float(result) if isinstance(result, float) else int(result)
                    return (self._group.rank, _NUMBER_TYPES.index(kind), number), None
            report = Report(receiver.codec.pickled_result(result), self._output.take(), notes, [])
            return (self._group.rank, _REPORT, None), report
        except BaseException as error:
            self._watch.cancel()
            notes += receiver.inspect(has_failed=True)
            report = reports.failure_report(error, self._output.take(), notes, receiver.codec)
            return (self._group.rank, _FAILURE, None), report


def serve(rank: Rank, holds_output: bool) -> None:
    """Run the calls of rank 0 until it ends the job.

    With `holds_output`, rank 0 prints what this rank has printed during a short call.
    """
    signal.signal(signal.SIGINT, lambda *_: None)  # rank 0 decides what Ctrl-C ends
    with contextlib.closing(Outbox(rank.memory, holds_output)) as output:
        server = _Server(rank, output)
        with contextlib.suppress(DSMError):  # rank 0 reports the cause
            server.serve()
