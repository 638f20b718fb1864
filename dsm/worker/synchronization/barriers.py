"""Barriers: those with a name, that of the job, and those of groups."""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from dsm import _native
from dsm.base import arguments
from dsm.base.types import GROUP_PREFIX, JOB_BARRIER, MAX_PARTIES, SyncObject
from dsm.errors import BrokenBarrierError, ClosedError, DSMError, UsageError
from dsm.protocol.wire.calls import ABSENCES_SHIFT, HAS_VALUES, WITH_VALUE, Op, Parties
from dsm.worker.runtime import calls
from dsm.worker.runtime.attachment import HOW_TO_START, Attachment
from dsm.worker.runtime.deferred import DeferredModule
from dsm.worker.runtime.process_tree import multiprocessing_parent
from dsm.worker.synchronization.handle import SyncHandle
from dsm.worker.synchronization.objects import LONG_TIMEOUT_S
from dsm.worker.synchronization.owners import task_token, thread_token
from dsm.worker.synchronization.table import ObjectTable, OpenObject

if TYPE_CHECKING:
    from dsm.worker.synchronization import contributions
else:
    contributions = DeferredModule("dsm.worker.synchronization.contributions")

#: As a barrier's name: the barrier of all ranks, to which this thread brings a value (values.h).
COLLECTIVE: Any = object()
#: The same barrier, if this thread brings none and only reads those of other ranks.
LISTENING: Any = object()

# Looked up once, because the lookup takes about as long as the call.
_party_meet, _arrive_early = _native.lib.dsm_party_meet, _native.lib.dsm_party_arrive_early
#: A thread keeps the C state of this many barriers, which is as many as its node can borrow.
_THREAD_BARRIERS = 256


class ValueUse(IntEnum):
    """What a party does with the values of a round."""

    NONE = _native.lib.DSM_NO_VALUES
    BRINGS = _native.lib.DSM_BRINGS_VALUE
    READS = _native.lib.DSM_READS_VALUES


class _ThreadHandles(threading.local):
    def __init__(self) -> None:
        #: For each barrier that this thread has passed lately: its argument `parties`, its handle, its C
        #: state, and the thread's `calls.pins.held`, which saves a second thread-local lookup.
        self.barriers: dict[object, tuple[int | None, Any, Any, set[object]]] = {}


class Barriers:
    """This process's part in the barrier of its job, and in those with a name."""

    def __init__(self, objects: ObjectTable, attachment: Attachment) -> None:
        self._objects = objects
        self._attachment = attachment
        self.of_thread = _ThreadHandles()
        #: The ranks that can be parties.
        self.job_ranks: Sequence[int] = range(attachment.job_size or 1)
        #: The ranks that took part in this process's last barrier of all ranks; None if none was absent.
        self.last_survivors: tuple[int, ...] | None = None
        #: See the fields of these names in `Contribution`.
        self.serial = self.failures = 0
        #: The names and parties of the named barriers at which a wait has failed, for `repair`.
        self.failed: set[tuple[str, int]] = set()
        #: In a job from `dsm.start`: `Watch.returned_ranks`.
        self.returned_ranks: Callable[[Iterable[int]], Iterator[int]] | None = None

    def clear(self) -> None:
        """Forget all barriers, because this process is a forked child or has closed its node."""
        self.of_thread = _ThreadHandles()
        self.returned_ranks = None

    def forget_collectives(self) -> None:
        """Let the next collective call match those of the other ranks, whatever came before."""
        self.serial = self.failures = 0

    def repair(self, is_first_rank: bool) -> None:
        """Undo the effects of failed waits and collective calls.  No rank may be using a barrier."""
        self.forget_collectives()
        failed, self.failed = self.failed, set()
        for name, parties in [(None, None)] * is_first_rank + list(failed):
            with contextlib.suppress(DSMError):  # its home may have died
                self.open(name, parties).reset()

    def open(self, name: str | None, parties: Any) -> Barrier:
        """Create or open a barrier.

        If `name` is None, open the job's barrier.  If `parties` is None, use the size of the job.
        """
        attachment = self._attachment
        launched, size = attachment.attached.launched, attachment.job_size
        is_default = parties is None
        if parties is None:
            parties = _lone_worker(attachment) if size is None else size
        count = arguments.check_count(parties, "parties", 1, MAX_PARTIES)
        use = _value_use(name)
        if name is None or use is not ValueUse.NONE:
            # A manually started node may serve jobs of different sizes, so each size gets its own barrier.
            name = JOB_BARRIER if launched else f"{JOB_BARRIER}.{count}"
        opened = self._objects.get("barrier", name, count)
        info = opened.info
        if info.value != count:
            raise UsageError(
                f"cannot use barrier {info.name!r}: it has {info.value} parties, not {count}. Pass the same "
                "number in every worker, or choose another name"
            )
        kind = Parties.THREADS
        if count == size:
            if attachment.sampler and info.name.startswith(JOB_BARRIER):
                _native.lib.dsm_sampler_job_barrier(info.object)
            if launched and (is_default or info.name == JOB_BARRIER):
                kind = Parties.RANKS
            elif is_default or _stands_for_rank(attachment):
                kind = Parties.PRESUMED_RANKS
        return Barrier(attachment.cluster, opened, kind, self, use)

    def wait(self, name: str | None, parties: Any, timeout: float | None) -> int:
        """Open a barrier and wait at it.

        A repeated call goes straight to C.  This code runs right after a context switch, when each step of
        Python takes several times as long as usual.
        """
        try:
            last_parties, barrier, party, pins = self.of_thread.barriers[name]
        except KeyError, TypeError:
            pass
        else:
            if parties is last_parties and (timeout is None or timeout >= LONG_TIMEOUT_S) and not pins:
                try:
                    index: int = _party_meet(party)
                    if index >= 0:
                        return index
                    if index == -errno.EINPROGRESS:
                        return Barrier.finish(barrier, party, timeout)
                except BaseException:
                    if party.unfinished >= 0:
                        with contextlib.suppress(DSMError):
                            barrier.finish(party, 0)
                    raise
        opened = self.open(name, parties)
        party = opened.new_party()
        index = opened.wait(timeout)
        if type(parties) is int or (parties is None and self._attachment.job_size):  # other counts can change
            if len(self.of_thread.barriers) >= _THREAD_BARRIERS:
                self.of_thread.barriers.clear()
            self.of_thread.barriers[name] = parties, opened, party, calls.pins.held
        return index

    def arrive_early(self) -> None:
        """Arrive now for this thread's next `wait` as `LISTENING`, if possible.  Call this once before it."""
        if known := self.of_thread.barriers.get(LISTENING):
            _arrive_early(known[2])


class GroupBarriers(Barriers):
    """This process's part in a group, whose only barrier is `opened`."""

    def __init__(
        self, objects: ObjectTable, attachment: Attachment, opened: OpenObject, job_ranks: Sequence[int]
    ) -> None:
        super().__init__(objects, attachment)
        self._opened: OpenObject | None = opened
        self.job_ranks = job_ranks

    def clear(self) -> None:
        """Close the barrier."""
        super().clear()
        self._opened = None

    def open(self, name: str | None, parties: Any) -> Barrier:
        """Return the group's barrier."""
        if self._opened is None:
            raise ClosedError(
                "cannot use the group: its node is closed, or it belongs to another process, such as this "
                "one's parent. Use a group only in the process that has called split()"
            )
        return Barrier(self._attachment.cluster, self._opened, Parties.RANKS, self, _value_use(name))


class Barrier(SyncHandle):
    """A barrier; `Node.barrier` and `Node.reset_barrier` use it.

    Parameters
    ----------
    cluster, opened
        The cluster's id and the barrier.
    parties
        What the calling thread stands for.
    barriers
        Records which ranks took part in the last round.
    use
        What the calling thread does with the values of a round.
    """

    def __init__(
        self, cluster: str, opened: OpenObject, parties: Parties, barriers: Barriers, use: ValueUse
    ) -> None:
        super().__init__(cluster, opened)
        self._parties = parties
        self._barriers = barriers
        self._use = use

    @property
    def info(self) -> SyncObject:
        """The barrier as the metadata store describes it."""
        return self._info

    def round_buffer(self) -> contributions.RoundBuffer:
        """Return a reader of the values that the parties bring."""
        return contributions.RoundBuffer(self._opened.round_buffer, self._info.round_bytes)

    def join(self, rank: int, job_rank: int) -> None:
        """Tell the home of a group's barrier which rank this process is."""
        what = f"joining {self._what}"
        calls.ask(Op.BARRIER_JOIN, self._number, rank, job_rank, what=what, brief=True, meaning=self._explain)

    def wait(self, timeout: float | None, periodic: calls.PeriodicCheck | None = None) -> int:
        """Wait until all parties have arrived; return the index of this arrival."""
        return self._wait(thread_token(), timeout, periodic=periodic)

    def finish(self, party: Any, timeout: float | None) -> int:
        """Like `wait`, for the unfinished call of a `struct dsm_party`."""
        begun: list[int] = []
        try:
            begun.extend(map(_native.lib.dsm_party_take, (party,)))  # one step that cannot be interrupted
            return self._wait(thread_token(), timeout, begun=begun if begun[0] >= 0 else None)
        finally:
            if begun and begun[0] >= 0:
                self._record_failure()
                calls.abandon((Op.BARRIER_WAIT, self._number, 0, 0, 0), begun, self._what, lambda _: None)

    def new_party(self) -> Any:
        """Return a `struct dsm_party` for the calling thread."""
        party = _native.ffi.new("struct dsm_party *")
        _native.lib.dsm_party_init(party, self._number, thread_token(), self._parties, self._use)
        return party

    @staticmethod
    async def wait_async(opening: Callable[[], Barrier], timeout: float | None) -> int:
        """Open a barrier and wait at it, both in a helper thread."""
        from dsm.worker.synchronization import coroutines

        calls.check_unpinned("waiting at a barrier")
        token, stop = task_token(), calls.Cancellation()
        return await coroutines.in_thread(lambda: opening()._wait(token, timeout, stop), stop)

    def _wait(
        self,
        token: int,
        timeout: float | None,
        stop: calls.Cancellation | None = None,
        begun: list[int] | None = None,
        periodic: calls.PeriodicCheck | None = None,
    ) -> int:
        what = f"waiting at barrier {self.name!r} of {self._info.value} parties"
        if self.name.startswith(GROUP_PREFIX):
            what = f"waiting for a group of {self._info.value} ranks"
        flags = WITH_VALUE if self._use is ValueUse.BRINGS else 0
        missing: list[int] = []
        overdue = functools.partial(self._reset_if_futile, missing) if self._barriers.returned_ranks else None
        try:
            result = calls.ask(
                Op.BARRIER_WAIT, self._number, token, self._parties, flags, what=what, timeout=timeout,
                meaning=self._explain, stop=stop, begun=begun, periodic=periodic, overdue=overdue,
            )  # fmt: skip
        except BaseException as error:
            self._record_failure()
            if missing and isinstance(error, BrokenBarrierError):
                raise UsageError(
                    "cannot finish a barrier or collective operation: the function has returned without it "
                    f"on {contributions.show_ranks(missing)}. All ranks must make these calls, even with an "
                    "empty slice"
                ) from None
            raise
        absences, index = divmod(result, 1 << ABSENCES_SHIFT)
        if self._parties:
            survivors = self._opened.survivors
            if absences and absences not in survivors:
                survivors[absences] = self._fetch_survivors(absences, what)
            self._barriers.last_survivors = survivors[absences] if absences else None
        is_plain = self._use is ValueUse.NONE
        if is_plain and (self._barriers.failures or index & HAS_VALUES):
            self._forget_collectives()
        if is_plain and index & HAS_VALUES:
            ranks = self._barriers.last_survivors or range(self._info.value)
            raise contributions.mismatch(self.round_buffer().read(len(ranks)), ranks)
        return index & ~HAS_VALUES

    def _record_failure(self) -> None:
        is_named = self.name != JOB_BARRIER and not self.name.startswith(GROUP_PREFIX)
        if is_named and len(self._barriers.failed) < _THREAD_BARRIERS:
            self._barriers.failed.add((self.name, self._info.value))

    def _reset_if_futile(self, missing: list[int]) -> None:
        """If too many ranks have returned from a parallel call's function, add them to `missing` and reset.

        A reset does not affect a round that those ranks have completed before.  The waiting thread makes it,
        so it cannot arrive during the next call.
        """
        ranks, returned_ranks = self._barriers.job_ranks, self._barriers.returned_ranks
        spare = len(ranks) - self._info.value
        if returned_ranks and spare >= 0 and (self._parties is Parties.RANKS or _has_no_helpers()):
            with contextlib.suppress(DSMError):  # the wait gets its own error
                if len(found := list(itertools.islice(returned_ranks(ranks), spare + 1))) > spare:
                    missing[:] = found
                    self.reset()

    def _forget_collectives(self) -> None:
        """After a plain round or a reset, the ranks' earlier collective calls need not match."""
        if self._info.round_bytes:
            self._barriers.forget_collectives()

    def _fetch_survivors(self, absences: int, what: str) -> tuple[int, ...]:
        ask = functools.partial(calls.ask, what=what, brief=True, meaning=self._explain)
        ranks = range(self._info.value)
        absent = sum(ask(Op.BARRIER_ABSENT, self._number, absences, first) << first for first in ranks[::64])
        return tuple(rank for rank in ranks if not absent >> rank & 1)

    def reset(self) -> None:
        """Make the barrier usable again; threads that are currently waiting get `BrokenBarrierError`."""
        what = f"resetting {self._what}"
        self._forget_collectives()
        calls.ask(
            Op.BARRIER_RESET, self._number, thread_token(), what=what, brief=True, meaning=self._explain
        )


def _value_use(name: object) -> ValueUse:
    return ValueUse.BRINGS if name is COLLECTIVE else ValueUse.READS if name is LISTENING else ValueUse.NONE


def _stands_for_rank(attachment: Attachment) -> bool:
    """Return whether the caller is the main thread of its rank's own process."""
    is_child = attachment.place.guest or multiprocessing_parent() is not None
    return not is_child and threading.current_thread() is threading.main_thread()


def _has_no_helpers() -> bool:
    """Return whether the program has no other thread and no child here that could be a barrier's party."""
    main, processes = threading.main_thread(), sys.modules.get("multiprocessing")
    threads = (each for each in threading.enumerate() if each is not main and not each.daemon)
    return threading.current_thread() is main and not (
        any(threads) or (processes and processes.active_children())
    )


def _lone_worker(attachment: Attachment) -> int:
    """Return 1 as the size of a job that has no launcher; raise if other workers are attached."""
    others = attachment.count_workers() - 1
    if others:
        workers = "another worker is" if others == 1 else f"{others} other workers are"
        raise UsageError(
            f"barrier() needs parties= here: {workers} attached, and the size of this job is not known. "
            f"{HOW_TO_START}. Alternatively, pass parties="
        )
    return 1
