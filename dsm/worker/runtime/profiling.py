"""A worker's part in a profile.  The shim times its waits, and this module samples the lines that compute."""

import contextlib
import functools
import itertools
import os
import random
import struct
import sys
import threading
import time
import traceback

from dsm._native import lib
from dsm.base.limits import PROFILE_TIMEOUT_S
from dsm.base.settings import LAUNCHER_PRINTS_PROFILE
from dsm.errors import DSMError
from dsm.profiling.directory import prepare_directory
from dsm.profiling.frames import program_frame
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.profile import EndProfile, ProfileSection, ProfileText, StartProfile
from dsm.worker.runtime.session import ManagerSession
from dsm.worker.runtime.threads import Watcher

#: The mean time between two samples.  It varies, so that the samples do not follow the program's steps.
_SAMPLE_S = 0.05
#: As in samples.c.
_MAX_DEPTH = 128


class WorkerProfile:
    """Profiles this process until `end`.  The workers of the first node check the directory."""

    def __init__(self, session: ManagerSession, directory: str, is_first_node: bool) -> None:
        awaits_launcher = LAUNCHER_PRINTS_PROFILE in os.environ
        directory = prepare_directory(directory) if is_first_node else os.path.abspath(directory)
        os.environ["DSM_PROFILE"] = directory  # children may have other working directories
        self._session = session
        #: The number of open sections, which may nest or belong to several threads.
        self._sections = 0
        self._counting = threading.RLock()
        self._random = random.Random()
        session.call(StartProfile(os.fsencode(directory), awaits_launcher), control.Done)
        self._sampled_at = time.monotonic_ns()
        self._sampler: Watcher | None = Watcher({}, self._sample)

    def count_section(self, change: int) -> None:
        """Enter a section with 1, or leave one with -1.

        A forked child may leave a section that only its parent has entered, so the count stops at 0.
        """
        with self._counting:
            before, self._sections = self._sections, max(0, self._sections + change)
            if self._sampler and bool(before) != bool(self._sections):
                self._sampled_at = time.monotonic_ns()
                with contextlib.suppress(DSMError, OSError):  # the program's next call reports a lost node
                    self._session.call(ProfileSection(not before), control.Done)

    def end(self, ends_job: bool) -> None:
        """Stop, and print the summary if the job ends with this process.  Later calls do nothing."""
        sampler, self._sampler = self._sampler, None
        if sampler is None:
            return
        sampler.stop()
        with contextlib.suppress(DSMError, OSError):
            summary, _ = self._session.call(EndProfile(ends_job), ProfileText, timeout_s=PROFILE_TIMEOUT_S)
            os.write(2, summary.text.encode())

    def forget(self) -> None:
        """Drop the parent's profile in a forked child."""
        sampler, self._sampler = self._sampler, None
        if sampler:
            sampler.forget()

    def _sample(self) -> float:
        """Charge the time since the last sample to the main thread's line; return the next pause."""
        before, self._sampled_at = self._sampled_at, time.monotonic_ns()
        if stack := _sample_main_thread():
            lib.dsm_log_computing(hash(stack) % 2**64, stack, len(stack) // 4, self._sampled_at - before)
        return _SAMPLE_S * self._random.uniform(0.5, 1.5)


def _sample_main_thread() -> bytes:
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    if innermost is None:
        return b""
    frames = itertools.islice(traceback.walk_stack(innermost), _MAX_DEPTH)
    return _encode(*program_frame((frame.f_code.co_filename, line or 0) for frame, line in frames))


@functools.lru_cache(1024)
def _encode(file: str, line: int) -> bytes:
    """Return a frame in the format of ``struct dsm_sample``."""
    return struct.pack(f"{2 + len(file)}I", line, len(file), *map(ord, file))
