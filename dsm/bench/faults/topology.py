"""Measures the best times that dsm's processes and sockets allow, with the C program in topology.c.

The baselines are those of the rows `fault`, `lock` and `barrier`, so the ratios are comparable.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path

from dsm.base.limits import SPIN_NS
from dsm.bench.faults.latency import MAPPED
from dsm.bench.harness import baselines
from dsm.bench.harness.processes import compiled, on_processors
from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.errors import DSMError

_OPERATIONS = 1000
#: The program's operations and the names of their rows, by the size of the baseline's reply.
_NAMES = {4096: {"fault": "fault", "mapped": f"fault, {MAPPED}"}, 64: {"lock": "lock", "barrier": "barrier"}}
_POLL_NS = {"polling": SPIN_NS, "sleeping": 0}


def _topology(progress: Progress) -> Iterator[BenchRow]:
    with compiled("topology.c") as program:
        for placement, cpus in placements():
            for reply, names in _NAMES.items():
                values: dict[tuple[str, str], list[float]] = {
                    (op, wait): [] for op in names for wait in _POLL_NS
                }
                bases = []
                with baselines.round_trips(reply, cpus) as round_trip_us:
                    for _ in rounds(f"topology: {' and '.join(names)}, {placement}", progress):
                        for (operation, wait), times in values.items():
                            times.append(_run(program, operation, _POLL_NS[wait], cpus))
                        bases.append(round_trip_us() + (baselines.bare_fault_us() if "fault" in names else 0))
                for (operation, wait), times in values.items():
                    yield combine(
                        f"topology: {names[operation]}, {wait}", "us", times, bases, placement=placement
                    )


def _run(program: Path, operation: str, poll_ns: int, cpus: set[int] | None) -> float:
    try:
        with on_processors(cpus):
            output = subprocess.check_output([program, operation, str(poll_ns), str(_OPERATIONS)], timeout=60)
        return float(output)
    except (OSError, subprocess.SubprocessError) as error:
        raise DSMError(f"cannot measure {operation} with topology.c: {error}") from None


ROWS = {"topology": _topology}
