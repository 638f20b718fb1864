"""Records the large calls that have run on rank 0 alone, and lists them at the end of a profiled job."""

import contextlib
import dataclasses
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from typing import Any

from dsm.base.settings import settings
from dsm.base.units import show_bytes
from dsm.numpy import job
from dsm.numpy.job import Array
from dsm.profiling.frames import program_frame

#: A shorter call has only made a view.
_SHORT_S = 1e-3
_LISTED = 10


@dataclasses.dataclass
class _Total:
    calls: int = 0
    seconds: float = 0.0
    nbytes: int = 0


#: By file, line and function.
_totals: dict[tuple[str, int, str], _Total] = {}


@contextlib.contextmanager
def timed(function: Any, operands: Sequence[Array]) -> Iterator[None]:
    """Record a call that numpy runs, without the parallel calls that it makes."""
    start, before = time.perf_counter(), job.seconds
    yield
    seconds = time.perf_counter() - start - (job.seconds - before)
    if seconds > max(_SHORT_S, 0.1 * (job.seconds - before)) and settings.profile and job.has_started():
        if not _totals:
            job.node()._serial_dispatcher("dsm.numpy").after_close.callback(_report)
        frames = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(sys._getframe()))
        owner = getattr(getattr(function, "__self__", None), "__name__", "")
        name = f"{owner}.{function.__name__}" if owner.isalpha() else function.__name__
        total = _totals.setdefault((*program_frame(frames), name), _Total())
        total.calls += 1
        total.seconds += seconds
        total.nbytes += sum({id(it): it.nbytes for it in operands}.values())


def _report() -> None:
    lines = [
        "\nlarge numpy calls that ran on rank 0 alone:",
        f"{'time':>9} {'calls':>6} {'operands':>11}  line",
    ]
    for (file, line, name), it in sorted(_totals.items(), key=lambda it: -it[1].seconds)[:_LISTED]:
        lines.append(f"{it.seconds:7.2f} s {it.calls:6} {show_bytes(it.nbytes):>11}  {file}:{line}  {name}")
    print(*lines, sep="\n", file=sys.stderr)
    _totals.clear()
