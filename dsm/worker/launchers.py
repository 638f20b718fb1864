"""Recognizes a job that mpirun, mpiexec or srun has started.

A launcher describes its job in environment variables.  On each host, a single process, the launcher's
*daemon*, starts all the ranks.  Launchers can be nested, as with mpirun in a Slurm step; dsm then uses the
job of the nearest daemon in the process tree.
"""

from __future__ import annotations

import itertools
import os
from typing import NamedTuple

from dsm import proc
from dsm.errors import UsageError


class _Convention(NamedTuple):
    """The process names and environment variables that a launcher uses."""

    command: str
    #: Prefixes of the daemon's process name.
    daemons: tuple[str, ...]
    #: Variables with the rank, the number of ranks, and the number of ranks on this host.
    rank: str
    size: str
    local_size: str
    #: Variables that distinguish the jobs of one daemon.
    identity: tuple[str, ...] = ()


_CONVENTIONS = (
    _Convention(
        "mpirun", ("prte", "orte", "mpirun", "mpiexec"),
        "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", ("PMIX_NAMESPACE",),
    ),
    _Convention("mpiexec", ("hydra_pmi_proxy", "pmi_proxy"), "PMI_RANK", "PMI_SIZE", "MPI_LOCALNRANKS"),
    # A batch script has SLURM_PROCID too, but not the variables of a step.
    _Convention("srun", ("slurmstepd",), "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"),
)  # fmt: skip
_SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish")


class LaunchedJob(NamedTuple):
    """The job that this process belongs to."""

    command: str
    rank: int
    size: int
    is_on_one_host: bool
    #: Process id of the launcher's daemon; None if it is not among the visible ancestors.
    daemon: int | None
    #: Distinguishes this job from others of the same daemon.
    identity: str
    rank_variable: str


def find_job(lineage: list[proc.Origin]) -> LaunchedJob | None:
    """Return this process's job, or None.  `lineage` lists the process and its ancestors.

    A single task or an interactive shell does not count as a job, because it often runs many unrelated
    programs.
    """
    present = [
        each for each in _CONVENTIONS if all(map(os.environ.get, (each.rank, each.size, each.local_size)))
    ]
    if not present:
        return None
    for process in lineage:
        parent = proc.origin(process.parent)
        for each in present:
            # The mount option hidepid hides Slurm's daemon, which belongs to root.
            if parent.name.startswith(each.daemons) if parent else process.parent > 1:
                return None if _is_interactive(process.pid) else _describe(each, process.parent)
    return _describe(present[0], None)


def _is_interactive(pid: int) -> bool:
    program, *arguments = proc.command_line(pid) or [""]
    return os.path.basename(program) in _SHELLS and all(word.startswith("-") for word in arguments)


def _describe(names: _Convention, daemon: int | None) -> LaunchedJob | None:
    rank, size = rank_and_size(names.rank, names.size)
    if rank is None or size is None or size == 1:
        return None
    identity = " ".join([names.command, *(os.environ.get(name, "") for name in names.identity)])
    is_on_one_host = os.environ[names.local_size] == str(size)
    return LaunchedJob(names.command, rank, size, is_on_one_host, daemon, identity, names.rank)


def local_size(job: LaunchedJob) -> int:
    """Return the number of the job's ranks on this host."""
    if job.command == "srun":
        return len(_slurm_ranks())
    return next(_number(each.local_size, 1) or 1 for each in _CONVENTIONS if each.command == job.command)


def is_first_host(job: LaunchedJob) -> bool:
    """Return whether rank 0 runs on this host."""
    if job.command == "srun":
        return "0" in _slurm_ranks()
    if job.command == "mpiexec" and not _is_intel() and (host := _hydra_option(job, "--proxy-id")) != "-1":
        return host == "0"  # daemons that srun starts have no number
    local_rank = "OMPI_COMM_WORLD_LOCAL_RANK" if job.command == "mpirun" else "MPI_LOCALRANKID"
    # The first test needs no process, but recognizes only consecutive ranks.
    return job.rank == _number(local_rank, 0) or "0" in running_ranks(job)


def running_ranks(job: LaunchedJob) -> set[str]:
    """Return the job's ranks that have a process on this host."""
    assert job.daemon is not None
    return {
        each[job.rank_variable]
        for each in (proc.environment(child.pid) for child in proc.children(job.daemon))
        if job.rank_variable in each and each.get("PMIX_NAMESPACE") == os.environ.get("PMIX_NAMESPACE")
    }


def may_kill_idle_hosts(job: LaunchedJob) -> bool:
    """Return whether Slurm may kill a host's node once its ranks have exited."""
    # Hydra's daemon is then a Slurm task, and exits with its ranks.
    return job.command == "srun" or (job.command == "mpiexec" and "SLURM_JOB_ID" in os.environ)


def cluster_wide_name(job: LaunchedJob) -> str:
    """Return a name that is the same on all hosts of the job, and that no other running job has."""
    if job.command == "srun":
        parts = [_required("SLURM_JOB_ID"), _required("SLURM_STEP_ID")]
        optional = ["SLURM_CLUSTER_NAME", "SLURM_RESTART_COUNT", "SLURM_SRUN_COMM_PORT"]
    elif job.command == "mpiexec" and _is_intel():
        parts, optional = [_required("I_MPI_HYDRA_UUID")], []
    elif job.command == "mpiexec":
        parts, optional = [_hydra_option(job, "--control-port"), _hydra_option(job, "--pgid")], []
    else:
        parts, optional = [_required("PMIX_NAMESPACE")], ["OMPI_MCA_orte_hnp_uri"]
    return " ".join([job.command, *parts, *(os.environ.get(name, "") for name in optional)])


def _is_intel() -> bool:
    return "I_MPI_HYDRA_UUID" in os.environ


def _slurm_ranks() -> list[str]:
    return _required("SLURM_GTIDS").split(",")


def _required(variable: str) -> str:
    if value := os.environ.get(variable):
        return value
    raise UsageError(f"{variable} is not set. Pass the launcher's variables on to the program")


def _hydra_option(job: LaunchedJob, option: str) -> str:
    """Read an option of Hydra's daemon.  Hydra sets no variable that identifies a job."""
    assert job.daemon is not None
    if value := dict(itertools.pairwise(proc.command_line(job.daemon))).get(option):
        return value
    raise UsageError(
        f"this variant of mpiexec is not supported, because its daemon has no option {option}. Import "
        "mpi4py.MPI before attaching and unset DSM_RENDEZVOUS, or use srun"
    )


def rank_and_size(rank_name: str, size_name: str) -> tuple[int | None, int | None]:
    """Read a rank and a size from the environment; None means unset.  A size without a rank is ignored."""
    rank = _number(rank_name, 0)
    size = None if rank is None else _number(size_name, 1)
    if rank is not None and size is not None and rank >= size:
        raise UsageError(
            f"cannot attach: {rank_name} is {rank} and {size_name} is {size}. A job of {size} has ranks 0 to "
            f"{size - 1}"
        )
    return rank, size


def _number(variable: str, lowest: int) -> int | None:
    text = os.environ.get(variable)
    if not text:
        return None
    if not text.isdecimal() or int(text) < lowest:
        raise UsageError(
            f"cannot attach: {variable} is {text!r}. Set it to an integer >= {lowest}, or unset it"
        )
    return int(text)
