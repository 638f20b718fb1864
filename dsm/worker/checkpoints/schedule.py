"""Resumes a job when its ranks attach, and saves a checkpoint when they assign `Node.step` and one is due.

The assignment is the only moment at which the program states that its memory matches a step number.  Ordinary
barriers can be in the middle of a step, so they take no part in checkpoints.
"""

import atexit
import contextlib
import os
import sys
import threading
import time
import warnings

from dsm.base.settings import CheckpointSettings, settings
from dsm.base.units import show_bytes, show_milliseconds
from dsm.errors import BrokenBarrierError, ClosedError, PeerError, UsageError
from dsm.system.files.checkpoint_directory import CheckpointDirectory
from dsm.system.files.checkpoint_manifest import read_manifest
from dsm.worker.checkpoints.resuming import Resumption
from dsm.worker.checkpoints.saving import save
from dsm.worker.checkpoints.team import Team, TeamError
from dsm.worker.runtime.calls import PeriodicCheck
from dsm.worker.runtime.timer import Timed

#: Seconds before a rank reports that the first assignment is overdue, here or on other ranks.
_REMINDER_S = 10.0
#: The minimum time between two lines that report a saved checkpoint.
_QUIET_S = 10.0
_ADVICE = "Assign node.step on every rank after each step; node.barrier() saves nothing"


class CheckpointSchedule:
    """One rank's part in the checkpoints of its job."""

    def __init__(self, options: CheckpointSettings, team: Team) -> None:
        self._settings = options
        self._team = team
        self._directory = CheckpointDirectory(options.directory)
        self._program = _program_name()
        self._pid = os.getpid()
        #: When the next checkpoint is due.  Only the lowest rank's clock counts.
        self._due = 0.0
        self._quiet_until = 0.0
        self._has_steps = False
        self._assigning = threading.Lock()
        self._reminder: threading.Timer | None = None
        self._periodic: PeriodicCheck | None = None
        if (limit_s := options.deadlock_s) is not None:
            self._periodic = PeriodicCheck(lambda: self._check_progress(limit_s), limit_s / 4)

    def start(self) -> int:
        """Lock the directory and resume if there is a checkpoint; return the step to continue with."""
        try:
            name = self._team.first(self._open)
            started = time.monotonic()
            with Timed("checkpoint"):
                manifest = Resumption(self._team, self._directory.path / name).run() if name else None
        except TeamError as failure:
            self._directory.unlock()
            raise failure.error from None
        self._team.open_region()
        step, work = manifest.step if manifest else 0, ""
        if manifest and settings.shows_progress:
            work = f" (restored {_describe_work(sum(it.nbytes for it in manifest.regions), started)})"
        if self._settings.resume:
            found = f"resuming at step {step} from" if name else "starting at step 0: no checkpoint in"
            self._report(f"{found} {self._directory.path}{work}")
        if not name:
            atexit.register(self._report_unused)
        self._due = time.monotonic() + self._settings.every_s
        if self._team.position == 0:
            delay_s = self._settings.every_s + _REMINDER_S
            self._remind(delay_s, "a checkpoint is due, but rank 0 has not assigned node.step yet")
        return step

    def end(self) -> None:
        """Unlock the directory, because the job has ended."""
        self._cancel_reminder()
        self._directory.unlock()

    def _open(self) -> str | None:
        newest = self._directory.open(self._settings.resume)
        if not self._directory.supports_locks:
            self._report(
                f"cannot lock {self._directory.path}: its file system has no locks. Checkpoints still work, "
                "but make sure that no other job uses this directory"
            )
        if newest is None:
            return None
        program = read_manifest(newest).program
        if program != self._program and not self._settings.any_program:
            raise UsageError(
                f"cannot resume from {newest}: it was saved by {program}, not {self._program}. Choose "
                "another directory, or set DSM_RESUME=force to use it anyway"
            )
        return newest.name

    def reach(self, step: int) -> None:
        """Wait until all ranks have reached `step`, and save a checkpoint if one is due."""
        if os.getpid() != self._pid:
            return
        if self._assigning.locked():
            raise UsageError(
                "cannot set node.step: another assignment is in progress in this process. Assign it in one "
                "thread, and not in a signal handler"
            )
        with self._assigning:
            self._reach(step)

    def _reach(self, step: int) -> None:
        team = self._team
        if team.attachment.closed:
            raise ClosedError(
                "cannot set node.step: checkpoints ended when this process closed its node. Keep the first "
                "node open until the last step"
            )
        if not self._has_steps:
            self._has_steps = True
            self._remind(_REMINDER_S, f"node.step = {step} is still waiting for other ranks")
        try:
            arrivals = team.each(lambda: (step, time.monotonic() >= self._due), self._periodic)
        except TeamError:  # a rank has died, so its part of this step may be missing
            return
        except BrokenBarrierError as error:
            error.args = (f"cannot set node.step, which every rank must assign: {error}",)
            raise
        finally:
            self._cancel_reminder()
        steps, due = zip(*arrivals, strict=True)
        if min(steps) != max(steps):
            raise UsageError(
                f"cannot set node.step: rank {team.ranks[steps.index(min(steps))]} assigned {min(steps)}, "
                f"but rank {team.ranks[steps.index(max(steps))]} assigned {max(steps)}. Assign the same "
                "number on every rank"
            )
        if not due[0]:
            return
        try:
            self._save(step)
        except TeamError as failure:
            if team.position == 0:
                warnings.warn(
                    f"cannot save step {step} in {self._directory.path}: {failure}. Any earlier checkpoint "
                    "is intact, and the job continues",
                    RuntimeWarning,
                    stacklevel=4,
                )
        self._due = time.monotonic() + self._settings.every_s

    def _save(self, step: int) -> None:
        started = time.monotonic()
        with Timed("checkpoint"):
            nbytes = save(self._team, self._directory, self._program, step, started >= self._quiet_until)
        if settings.shows_progress and time.monotonic() >= self._quiet_until:
            self._quiet_until = time.monotonic() + _QUIET_S
            with contextlib.suppress(OSError):  # a closed terminal must not end the job
                self._report(
                    f"saved step {step} in {self._directory.path} ({_describe_work(nbytes, started)})"
                )

    def _check_progress(self, timeout_s: float) -> None:
        from dsm.worker.checkpoints.deadlock import check_progress  # rarely needed, and slow to import

        with contextlib.suppress(PeerError):  # the barrier deals with dead and stopped nodes
            if self._team.is_lowest_waiter():  # each check queries all nodes
                check_progress(self._team.attachment.address, timeout_s)

    def _remind(self, delay_s: float, problem: str) -> None:
        """Report a problem after a delay.  It is not an error, because the first step may just be slow."""
        self._cancel_reminder()
        self._reminder = threading.Timer(delay_s, os.write, (2, f"dsm: {problem}. {_ADVICE}\n".encode()))
        self._reminder.daemon = True
        with contextlib.suppress(RuntimeError):  # atexit handlers cannot start threads
            self._reminder.start()

    def _cancel_reminder(self) -> None:
        if self._reminder:
            self._reminder.cancel()
            self._reminder = None

    def _report_unused(self) -> None:
        if not self._has_steps and os.getpid() == self._pid and not hasattr(sys, "last_value"):
            self._report("no checkpoint was saved, because the program never assigned node.step")

    def _report(self, text: str) -> None:
        if self._team.position == 0:
            print(f"dsm: {text}", file=sys.stderr)


def _describe_work(nbytes: int, started: float) -> str:
    return f"{show_bytes(nbytes)} in {show_milliseconds(1000 * (time.monotonic() - started))}"


def _program_name() -> str:
    """Return the name of the script, module or package, which stays the same when its directory moves."""
    name = os.path.basename(sys.argv[0].removesuffix("__main__.py").rstrip("/"))
    return os.fsencode(name).decode(errors="replace") or "python"
