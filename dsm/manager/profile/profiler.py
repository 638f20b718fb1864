"""Records this node while a worker asks for a profile, or a dashboard is watching.

For a profile, the node regularly sends its recording to the coordinator, so little is lost if the node dies.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from dsm.errors import UsageError
from dsm.manager.core import Core
from dsm.manager.eviction.evictor import Evictor
from dsm.manager.pages.driver import PageDriver
from dsm.manager.profile.collector import ProfileCollector
from dsm.manager.profile.targets import Targets
from dsm.manager.sync.router import Sync
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import control
from dsm.protocol.wire.membership import MetaKind, encode
from dsm.protocol.wire.monitoring import profile as wire

if TYPE_CHECKING:
    from dsm.manager.profile.recorder import Recorder

#: The logs are emptied this often, unless that would take more than this share of the manager's time.
_PERIOD_S, _COST_SHARE = 1.0, 0.005
#: The pause between updates is a tenth of the recording's age, within these limits.
_MIN_PAUSE_S, _MAX_PAUSE_S = 3.0, 60.0


class NodeProfiler:
    """Starts and stops this node's recorder.  `ranks` is the size of the job, or 0 without a launcher."""

    def __init__(self, core: Core, pages: PageDriver, evictor: Evictor, sync: Sync, ranks: int) -> None:
        self._core = core
        self._members = core.members
        self._evictor = evictor
        self._frames = pages.frames
        self._targets = Targets(pages, sync)
        self._recorder: Recorder | None = None
        #: The profile that is being recorded, and the workers that have started it but not ended it.
        self._options: wire.StartProfile | None = None
        self._active: set[int] = set()
        #: The ranks that have started it, and the workers that are inside a section.
        self._ranks: set[int] = set()
        self._in_section: dict[int, WorkerSession] = {}
        self._period_s = _PERIOD_S
        #: When the next update is due, by the recording's age, and when the dashboard's interest ends.
        self._update_at_s = 0.0
        self._watched_until = 0
        self.collector = ProfileCollector(core, ranks, self._answer)
        self._fanout = core.fanout(MetaKind.UPDATE_PROFILE, MetaKind.PROFILE, self.collector.update)
        core.sessions.on(wire.StartProfile, self._start)
        core.sessions.on(wire.ProfileSection, self._switch_section)
        core.sessions.on(wire.Position, self._note_position)
        core.sessions.on(wire.EndProfile, self._end)
        core.sessions.on_leaving.subscribe(self._leave)

    def watch(self, until_ns: int) -> wire.Recording:
        """Return the recording for the dashboard, and keep recording until a monotonic time."""
        self._watched_until = until_ns
        recorder = self._recorder or self._new_recorder()
        for session in self._core.sessions.workers.values():
            if session.rank >= 0 and not session.left and not self._options:
                recorder.add(session)
        recorder.drain()
        recording = recorder.recording(self._members, has_timelines=False)
        if not self._options:
            recorder.sites.forget_rounds()  # the dashboard shows which rank is late now
        return recording

    def close(self) -> None:
        """Write an unfinished profile, because the manager is shutting down."""
        self.collector.close(self._update())

    # -- the recorder ------------------------------------------------------------------------------------

    def _new_recorder(self) -> Recorder:
        from dsm.manager.profile.recorder import Recorder  # other jobs start faster without it

        self._discard()
        evictor, self._targets.remembers = self._evictor, True
        self._recorder = Recorder(
            self._core.control_block,
            self._targets,
            lambda: evictor.evicted_bytes + evictor.moved_bytes + evictor.spilled_bytes,
        )
        self._period_s = _PERIOD_S
        self._core.loop.call_later(_PERIOD_S, partial(self._tick, self._recorder))
        return self._recorder

    def _discard(self) -> None:
        if recorder := self._recorder:
            for worker in list(recorder.workers):
                recorder.remove(worker)
        self._recorder = self._options = None
        self._targets.remembers = False

    def _tick(self, recorder: Recorder) -> None:
        if recorder is not self._recorder:
            return
        if not self._options and time.monotonic_ns() >= self._watched_until:
            self._discard()
            return
        self._core.loop.call_later(self._period_s, partial(self._tick, recorder))
        if not self._options:  # the dashboard's questions empty the logs
            return
        began = time.thread_time()
        for session in self._in_section.values():  # its log may have been busy when it entered
            recorder.add(session)
        recorder.drain(3 * self._period_s)  # a busy log is skipped
        self._period_s = max(_PERIOD_S, (time.thread_time() - began) / _COST_SHARE)
        if self._active and recorder.age_s >= self._update_at_s:
            self._send()

    # -- profiles ----------------------------------------------------------------------------------------

    def _start(self, session: WorkerSession, number: int, body: wire.StartProfile) -> None:
        recorder = self._recorder if self._recorder and self._options else self._new_recorder()
        if not self._options:
            self._options, self._ranks = body, set()
        if not recorder.has_sections:
            recorder.add(session)
        self._ranks.add(session.rank)
        self._active.add(session.worker)
        if len(self._active) == 1:
            self._send()
        session.answer(number, control.Done())

    def _switch_section(self, session: WorkerSession, number: int, body: wire.ProfileSection) -> None:
        """From the first section on, record only the workers that are inside one."""
        if (recorder := self._recorder) and session.worker in self._active:
            if not recorder.has_sections:
                options, recorder = self._options, self._new_recorder()
                self._options, recorder.has_sections = options, True
            if body.is_inside:
                self._in_section[session.worker] = session
                recorder.add(session)
            else:
                self._in_section.pop(session.worker, None)
                recorder.remove(session.worker)
        session.answer(number, control.Done())

    def _note_position(self, session: WorkerSession, number: int, body: wire.Position) -> None:
        reused = dict([*(session.position.reused if session.position else ()), *body.reused])
        session.position = replace(body, reused=[it for it in reused.items() if it[0] in self._frames])
        if self._recorder:
            self._recorder.add_serial(session.worker, body.serial)
        session.answer(number, control.Done())

    def _end(self, session: WorkerSession, number: int, body: wire.EndProfile) -> None:
        answer = partial(session.answer, number)
        if session.worker < 0:
            if self._members.node != self._members.coordinator:
                raise UsageError("only the coordinator can end a profile")
            self.collector.end(answer)
        elif self._remove(session.worker) and (body.ends_job or not self._active):
            self._send(body, answer)
        else:
            answer(wire.ProfileText())

    def _leave(self, session: WorkerSession) -> None:
        if self._remove(session.worker):
            if all(it.rank != session.rank for it in self._core.sessions.workers.values()):  # not a child
                self.collector.note_killed_worker()
            if not self._active:
                self._send()

    def _remove(self, worker: int) -> bool:
        """Stop recording a worker; return whether it was being profiled."""
        if self._recorder:
            self._recorder.remove(worker)
        self._in_section.pop(worker, None)
        was_active = worker in self._active
        self._active.discard(worker)
        return was_active

    def _send(
        self,
        request: wire.EndProfile | None = None,
        then: Callable[[wire.ProfileText], None] = lambda _: None,
    ) -> None:
        update = self._update(request)
        assert update is not None
        if self._members.node == self._members.coordinator:
            self.collector.update(update, then)
        else:
            self._fanout.ask_one(self._members.coordinator, update, lambda it: then(it or wire.ProfileText()))

    def _answer(self, question: wire.RecordingQuestion) -> wire.RecordingAnswer:
        update = self._update()
        if update and question.is_last and not self._active:
            self._discard()
        return wire.RecordingAnswer(update)

    def _update(self, request: wire.EndProfile | None = None) -> wire.ProfileUpdate | None:
        recorder, node = self._recorder, self._members.node
        if not recorder or not self._options:
            return None
        began = time.thread_time()
        recorder.drain()
        data = encode(recorder.recording(self._members, has_timelines=True))
        affordable_s = (time.thread_time() - began) / _COST_SHARE
        pause_s = min(_MAX_PAUSE_S, max(_MIN_PAUSE_S, recorder.age_s / 10, affordable_s))
        self._update_at_s = recorder.age_s + pause_s
        return wire.ProfileUpdate(
            node, time.monotonic_ns(), self._options, data, len(self._ranks), bool(self._active), request
        )
