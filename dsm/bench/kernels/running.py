"""Runs one rank of a kernel, and checks results.

``cluster.all(run_shared, "stencil")`` runs the dsm version.  This command runs the MPI version, whose rank 0
prints its `KernelRun` as one line of JSON::

    mpirun -n 2 python -m dsm.bench.kernels.running NAME SIZE STEPS
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any

import msgspec
import numpy as np

from dsm.bench.kernels.changing import CHANGING
from dsm.bench.kernels.rewritten import REWRITTEN
from dsm.bench.kernels.steady import STEADY
from dsm.bench.kernels.trial import Shared, Trial
from dsm.errors import DSMError
from dsm.worker.runtime import deferred

KERNELS = STEADY | CHANGING
#: The versions add numbers in different orders.  Their digests may differ by this part of the result's norm.
_TOLERANCE = 1e-9


class KernelRun(msgspec.Struct, frozen=True):
    """One rank's report of a run."""

    kernel: str
    size: int
    steps: int
    ranks: int
    seconds: float
    #: The sum of the result's values with random weights; None except on rank 0.
    digest: float | None

    def check(self) -> None:
        """Raise `DSMError` if rank 0 did not get the result that plain numpy computes."""
        expected, norm = _expected(self.kernel, self.size, self.steps, self.ranks)
        if self.digest is None or not abs(self.digest - expected) <= _TOLERANCE * norm:
            raise DSMError(
                f"{self.kernel} computed a wrong result: its digest is {self.digest}, not {expected}"
            )


def run_shared(
    node: Any,
    name: str,
    consistency: str = "sequential",
    size: int | None = None,
    steps: int | None = None,
    on_step: Callable[[int], object] | None = None,
    label: str = "",
    is_rewritten: bool = False,
) -> KernelRun:
    """Run the dsm version of a kernel.  Every rank of the job must call this.

    Parameters
    ----------
    node
        The caller's node.
    name
        A key of `KERNELS`.
    consistency
        The consistency model of all arrays.
    size, steps
        By default, those of the benchmark.  Some kernels round `size` down to a multiple of the ranks.
    on_step
        Called with the number of each step before this rank begins it.
    label
        Distinguishes the objects of several runs of one kernel in one cluster.
    is_rewritten
        True for the version in `rewritten`, False for the plain one.
    """
    if is_rewritten:
        deferred.load_all()  # the other versions' imports are not timed either
    kernel = KERNELS[name]
    size = kernel.fitted(size or kernel.size, node.size)
    trial = Trial(size, steps or kernel.steps, node.rank, node.size, node.barrier, on_step)
    shared = Shared(node, f"{name} {consistency} {label}: ", consistency)
    result = REWRITTEN[name](trial, shared, node) if is_rewritten else kernel.with_dsm(trial, shared)
    report = report_of(name, trial, result)
    node.barrier()
    shared.destroy_arrays()
    return report


def _run_mpi(name: str, size: int, steps: int) -> None:
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    trial = Trial(KERNELS[name].fitted(size, world.size), steps, world.rank, world.size, world.Barrier)
    report = report_of(name, trial, KERNELS[name].with_mpi(trial, world))
    if world.rank == 0:
        print(msgspec.json.encode(report).decode())


def report_of(name: str, trial: Trial, result: Any) -> KernelRun:
    digest = _digest(result) if trial.rank == 0 else None
    return KernelRun(name, trial.size, trial.steps, trial.ranks, trial.seconds, digest)


def _digest(result: Any) -> float:
    values = np.ravel(result)
    return float(values @ np.random.default_rng(0).uniform(-1, 1, len(values)))


@cache
def _expected(name: str, size: int, steps: int, ranks: int) -> tuple[float, float]:
    """Return the digest and the norm of the correct result."""
    result = np.ravel(KERNELS[name].with_numpy(Trial(size, steps, 0, ranks)))
    return _digest(result), float(np.linalg.norm(result))


if __name__ == "__main__":
    _run_mpi(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
