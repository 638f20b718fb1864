"""The coordinator's part in a profile: keeps each node's latest recording, and writes the files.

The profile ends when all ranks have attached and no worker is left, or when `dsm run` ends it.  The process
that caused the end gets the summary to print.  If an earlier process ends the job, as a failed rank does
under mpirun, it gets the summary so far instead.
"""

import contextlib
import os
from collections.abc import Callable, Container

from dsm.manager.core import Core
from dsm.manager.peers.rpc import Fanout
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.profile import (
    ProfileText,
    ProfileUpdate,
    RecordingAnswer,
    RecordingQuestion,
)
from dsm.system.log import logger


class ProfileCollector:
    """Collects the profile of a job with `ranks` ranks, or 0.  `answer` provides this node's recording."""

    def __init__(
        self, core: Core, ranks: int, answer: Callable[[RecordingQuestion], RecordingAnswer]
    ) -> None:
        self._members = core.members
        self._ranks = ranks
        self._updates: dict[int, ProfileUpdate] = {}
        self._has_printed = False
        #: While the recordings are gathered, other workers wait, or their exit could get the printer killed.
        self._postponed: list[tuple[ProfileUpdate, Callable[[ProfileText], None]]] | None = None
        self._launcher_fd: int | None = None
        self._is_launcher_killing = False
        self._fanout: Fanout[RecordingAnswer] = core.fanout(
            MetaKind.ASK_RECORDING, MetaKind.RECORDING, lambda question, reply: reply(answer(question))
        )

    def print_through(self, launcher: int) -> None:
        """Open a launcher's standard error.  Open MPI drops the output of ranks that it kills."""
        path = f"/proc/{launcher}/fd/2"
        with contextlib.suppress(OSError):
            if not os.path.samefile(path, os.devnull):
                self._launcher_fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY)

    def note_killed_worker(self) -> None:
        """Stop relying on workers to print the summary, if there is another way."""
        self._is_launcher_killing = self._launcher_fd is not None

    def update(self, update: ProfileUpdate, reply: Callable[[ProfileText], None]) -> None:
        """Take a node's recording, and reply with the summary if its process is to print it."""
        self._updates[update.node] = update
        if update.request and not self._is_launcher_killing:
            self._decide(update, reply)
        else:
            reply(ProfileText())
            self._decide(update, self._print)

    def _decide(self, update: ProfileUpdate, reply: Callable[[ProfileText], None]) -> None:
        if self._postponed is not None:
            self._postponed.append((update, reply))
        elif update.options.awaits_launcher or not self._updates:
            reply(ProfileText())
        elif update.request and update.request.ends_job and not self._has_printed:
            self._has_printed = True
            self._gather(self._is_over(), reply)
        elif self._is_over():
            is_printed = self._has_printed
            self._gather(True, lambda text: reply(ProfileText() if is_printed else text))
        else:
            reply(ProfileText())

    def end(self, reply: Callable[[ProfileText], None]) -> None:
        """End the profile for `dsm run`."""
        self._gather(True, reply)

    def close(self, own: ProfileUpdate | None) -> None:
        """Write an unfinished profile, because this manager is shutting down."""
        if own and self._updates:
            self._updates[own.node] = own
        summary = self._write({self._members.node})
        if not self._has_printed and not any(it.options.awaits_launcher for it in self._updates.values()):
            self._print(summary)

    def _is_over(self) -> bool:
        updates, alive = self._updates.values(), set(self._members.nodes)
        is_active = any(it.is_active and it.node in alive for it in updates)
        return not is_active and sum(it.ranks for it in updates) >= self._ranks

    def _gather(self, is_last: bool, reply: Callable[[ProfileText], None]) -> None:
        def gathered(answers: dict[int, RecordingAnswer], _silent: object) -> None:
            for node, answer in answers.items():
                if answer.update and (
                    node not in self._updates or answer.update.time_ns > self._updates[node].time_ns
                ):
                    self._updates[node] = answer.update
            text = self._write(answers)
            if is_last:
                self._updates.clear()
                self._has_printed = False
            postponed, self._postponed = self._postponed, None
            reply(text)
            for each in postponed or ():
                self._decide(*each)

        self._postponed = self._postponed or []
        self._fanout.ask(self._members.nodes, RecordingQuestion(is_last), gathered)

    def _write(self, current: Container[int]) -> ProfileText:
        """Write the files.  The recordings of the `current` nodes are up to date."""
        if not self._updates:
            return ProfileText()
        updates = [it for _, it in sorted(self._updates.items())]
        incomplete = [it.node for it in updates if it.is_active and it.node not in current]
        directory = os.fsdecode(updates[0].options.directory)
        try:
            from dsm.profiling.files import write_profile  # other jobs start faster without it

            return ProfileText(write_profile(directory, [it.recording for it in updates], incomplete))
        except Exception as error:  # the node may still hold the job's results
            logger.exception("cannot create the profile")
            return ProfileText(f"dsm: cannot create the profile: {error!r}\n")

    def _print(self, summary: ProfileText) -> None:
        if summary.text:
            with contextlib.suppress(OSError):
                os.write(self._launcher_fd or 2, summary.text.encode())
