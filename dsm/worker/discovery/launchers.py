"""Recognizes a job that mpirun, mpiexec, srun or torchrun has started.

A launcher describes its job in environment variables.  On each host, a single process, the launcher's
*daemon*, starts all the ranks.  Launchers can be nested, as with mpirun in a Slurm step; dsm then uses the
job of the nearest daemon in the process tree.
"""

import functools
import itertools
import os
import warnings
from typing import NamedTuple

from dsm.base.settings import settings
from dsm.errors import UsageError
from dsm.system.processes import proc
from dsm.worker.discovery import rank_counts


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
    #: Variables that reveal the launcher, together with the rank; by default, the two sizes.
    signs: tuple[str, ...] = ()
    #: A variable that the ranks have and their daemon lacks, if the daemon may have any name.
    marker: str = ""

    def is_present(self) -> bool:
        return all(map(os.environ.get, (self.rank, *(self.signs or (self.size, self.local_size)))))

    def has_started(self, process: proc.Origin, parent: proc.Origin | None) -> bool:
        """Return whether the parent of `process` is this launcher's daemon."""
        if parent is None:  # the mount option hidepid hides a daemon that belongs to root
            return process.parent > 1
        if parent.name.startswith(self.daemons):
            return True
        value = self.marker and parent.pid > 1 and proc.environment(process.pid).get(self.marker)
        if value and proc.is_confined(parent.pid):  # it may be the script that has started a container
            return not any(each.name.startswith(self.daemons) for each in proc.lineage(parent.pid))
        return bool(value) and value != proc.environment(parent.pid).get(self.marker)


_OPEN_MPI = _Convention(
    "mpirun", ("prte", "orte", "mpirun", "mpiexec"),
    "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", ("PMIX_NAMESPACE",),
)  # fmt: skip
_HYDRA = _Convention("mpiexec", ("hydra_pmi_proxy", "pmi_proxy"), "PMI_RANK", "PMI_SIZE", "MPI_LOCALNRANKS")
_HYDRA_PORT = _HYDRA._replace(rank="PMI_ID", signs=("PMI_PORT", "MPI_LOCALNRANKS"))
_SLURM = _Convention(
    "srun", ("slurmstepd",), "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"
)
_PALS = _Convention(
    "PALS", ("palsd",), "PALS_RANKID", "PMI_SIZE", "PALS_LOCAL_SIZE", ("PALS_APID",),
    signs=("PALS_RANKID",), marker="PALS_RANKID",
)  # fmt: skip
_TORCHRUN = _Convention(
    "torchrun", ("pt_elastic",), "RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE",
    ("TORCHELASTIC_RESTART_COUNT", "MASTER_PORT", "WORLD_SIZE"),
    signs=("WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"), marker="TORCHELASTIC_RUN_ID",
)  # fmt: skip
#: Slurm comes before PALS, because it imitates the variables of PALS on Cray systems.
_CONVENTIONS = (_OPEN_MPI, _HYDRA, _HYDRA_PORT, _SLURM, _PALS, _TORCHRUN)
#: Sizes and ranks that any launcher may set -> the value that each has in a job of one process.
_SINGLE_PROCESS = {
    "WORLD_SIZE": 1, "PMI_SIZE": 1, "OMPI_COMM_WORLD_SIZE": 1, "MV2_COMM_WORLD_SIZE": 1, "FLUX_JOB_SIZE": 1,
    "JSM_NAMESPACE_SIZE": 1, "HOROVOD_SIZE": 1, "MPI_LOCALNRANKS": 1,
    "PMI_RANK": 0, "PMI_ID": 0, "PMIX_RANK": 0, "ALPS_APP_PE": 0, "SLURM_PROCID": 0,
}  # fmt: skip
#: Slurm's own steps, such as the shell of salloc, stand for the whole allocation.
_FIRST_SPECIAL_STEP = 0xFFFFFFF0
_SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish")


class LaunchedJob(NamedTuple):
    """The job that this process belongs to."""

    command: str
    rank: int
    size: int
    #: The number of ranks on this host; None under Slurm if the job has several hosts.
    local_size: int | None
    #: Process id of the launcher's daemon; None if it is not among the visible ancestors.
    daemon: int | None
    #: Distinguishes this job from others of the same daemon.
    identity: str
    rank_variable: str

    @property
    def is_on_one_host(self) -> bool:
        """True if all ranks have the same daemon."""
        return self.local_size == self.size

    @property
    def has_bootstrap_channel(self) -> bool:
        """True if the launcher can pass a join token to the other hosts."""
        return self.rank_variable in (_OPEN_MPI.rank, _HYDRA.rank, _SLURM.rank)


def find_job(lineage: list[proc.Origin]) -> LaunchedJob | None:
    """Return this process's job, or None.  `lineage` lists the process and its ancestors.

    A single task, a batch script or an interactive shell does not count as a job, because it often runs many
    unrelated programs.
    """
    present = [each for each in _CONVENTIONS if each.is_present()]
    if not settings.torchrun and _TORCHRUN in present and os.environ["LOCAL_WORLD_SIZE"] == "1":
        present.remove(_TORCHRUN)  # it only wraps the rank of an outer launcher, if there is one
    if not present:
        return None
    for process in lineage:
        parent = proc.origin(process.parent)
        if _is_batch_script(process, parent):
            return None
        for each in present:
            if each.has_started(process, parent):
                return None if _is_interactive(process.pid) else _describe(each, process.parent)
    return _describe(present[0], None)


def is_in_slurm_step(lineage: list[proc.Origin]) -> bool:
    """Return whether this process belongs to a task that srun has started, even if that is no job."""
    step = os.environ.get("SLURM_STEP_ID", "")
    if not _SLURM.is_present() or not step.isdecimal() or int(step) >= _FIRST_SPECIAL_STEP:
        return False
    for process in lineage:  # a new allocation inherits the variables of the step that has requested it
        parent = proc.origin(process.parent)
        if process.name == "salloc" or _is_batch_script(process, parent):
            return False
        if _SLURM.has_started(process, parent):
            break
    return True


def _is_batch_script(process: proc.Origin, parent: proc.Origin | None) -> bool:
    """Recognize a batch script.  If a rank has submitted it, it inherits that rank's variables."""
    if parent is None:
        if any(word.endswith("/slurm_script") for word in proc.command_line(process.pid)):
            return True
        # Slurm lists the script as this host's only task, although the step had all its tasks on one host.
        size, local, tasks = map(os.environ.get, (_SLURM.size, _SLURM.local_size, "SLURM_GTIDS"))
        return tasks == "0" and size == local and size not in (None, "1")
    if parent.name.startswith(_SLURM.daemons):
        return ".batch" in "".join(proc.command_line(parent.pid))
    return parent.name == "pbs_mom"


def _is_interactive(pid: int) -> bool:
    program, *arguments = proc.command_line(pid) or [""]
    return os.path.basename(program) in _SHELLS and all(word.startswith("-") for word in arguments)


def _describe(names: _Convention, daemon: int | None) -> LaunchedJob | None:
    if names is _TORCHRUN and not settings.torchrun:
        return None
    rank, size = rank_and_size(names.rank, names.size)
    if rank is None or size == 1:
        return None
    if names is _SLURM:
        local = size if os.environ[names.local_size] == str(size) else None
    else:
        local = _number(names.local_size, 1) or _number("PMI_LOCAL_SIZE", 1)
        if size is None and local and names is _HYDRA_PORT:
            size = rank_counts.ask_hydra(rank, local)
        elif size is None or local is None:
            size, local = rank_counts.ask_pals(rank)
    if size is None or size == 1:
        return None
    identity = " ".join([names.command, *(os.environ.get(name, "") for name in names.identity)])
    return LaunchedJob(names.command, rank, size, local, daemon, identity, names.rank)


def warn_if_launched() -> None:
    """Warn a program that starts a private node if its variables show a job of several processes."""
    by_hand = {} if "DSM_NODE_SCOPE" in os.environ else {"DSM_SIZE": 1}  # the user may have left out DSM_NODE
    for name, single in (_SINGLE_PROCESS | by_hand).items():
        if (value := os.environ.get(name, "")).isdecimal() and int(value) > single:
            _warn_once(f"{name}={value}")
            return


@functools.cache
def _warn_once(evidence: str) -> None:
    remedy = "use `dsm run`, srun or mpirun, or start `dsm node` and set DSM_NODE, DSM_RANK and DSM_SIZE"
    warnings.warn(
        f"this process runs alone, as rank 0 of 1, although {evidence} shows a job of several processes. To "
        f"share arrays among them, {'set DSM_TORCHRUN=1' if _TORCHRUN.is_present() else remedy}. To keep "
        "them separate, set DSM_PRIVATE=1",
        RuntimeWarning,
        stacklevel=1,
    )


def local_size(job: LaunchedJob) -> int:
    """Return the number of the job's ranks on this host."""
    return job.local_size or len(_slurm_ranks())


def is_first_host(job: LaunchedJob) -> bool:
    """Return whether rank 0 is known to run on this host.  Under mpirun and mpiexec, it may be hidden."""
    if job.command == "srun":
        return "0" in _slurm_ranks()
    if job.command in ("PALS", "torchrun"):
        return _required("PALS_NODEID" if job.command == "PALS" else "GROUP_RANK") == "0"
    if job.command == "mpiexec" and not _is_intel() and (host := _hydra_option(job, "--proxy-id")) != "-1":
        return host == "0"  # daemons that srun starts have no number
    local_rank = "OMPI_COMM_WORLD_LOCAL_RANK" if job.command == "mpirun" else "MPI_LOCALRANKID"
    # The first test needs no process, but recognizes only consecutive ranks.
    return job.rank == _number(local_rank, 0) or "0" in running_ranks(job)


def running_ranks(job: LaunchedJob) -> set[str]:
    """Return the job's ranks that have a process on this host."""
    assert job.daemon is not None
    return {task.rank for task in proc.tasks(job.daemon, job.rank_variable) if task.rank and task.is_of_job}


def may_kill_idle_hosts(job: LaunchedJob) -> bool:
    """Return whether the launcher may kill a host's node once its ranks have exited."""
    if job.command == "mpiexec":  # in a Slurm job, Hydra's daemon is a task that exits with its ranks
        return "SLURM_JOB_ID" in os.environ
    return job.command != "mpirun"


def cluster_wide_name(job: LaunchedJob) -> str:
    """Return a name that is the same on all hosts of the job, and that no other running job has."""
    if job.command == "srun":
        parts = [_required("SLURM_JOB_ID"), _required("SLURM_STEP_ID")]
        optional = ["SLURM_CLUSTER_NAME", "SLURM_RESTART_COUNT"]
    elif job.command == "PALS":
        parts, optional = [_required("PALS_APID")], []
    elif job.command == "torchrun":  # each host has its own count of restarts
        parts, optional = [_required("MASTER_ADDR"), _required("MASTER_PORT")], ["TORCHELASTIC_RUN_ID"]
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
