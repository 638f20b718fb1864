"""Finds the hosts and processors that Slurm has given to this process.

They are those of the current step or, outside a step, those of the allocation.  Each task gets one rank,
whose threads use the task's processors.  If there is only one task, each processor gets a rank.
"""

import itertools
import os
import re
import socket
import subprocess

from dsm.base.settings import settings
from dsm.errors import NodeLostError
from dsm.worker.discovery import launchers
from dsm.worker.runtime import process_tree

_HERE = "localhost"
#: Seconds within which scontrol must expand a list of hosts.
_ANSWER_S = 30


def hosts(workers: int | None) -> dict[str, int]:
    """Return the number of ranks on each host, or nothing outside Slurm.  `workers` is the total, if any."""
    if not os.environ.get("SLURM_JOB_NODELIST"):
        return {}
    places = _of_step() if launchers.is_in_slurm_step(process_tree.own_lineage()) else _of_allocation()
    places = {_HERE: 0} | places
    if workers is None:
        return places | {_HERE: places[_HERE] or 1}
    if places[_HERE]:
        return _scaled(places, workers)
    return {_HERE: 1} | _scaled(places, workers - 1)  # salloc runs its command outside the allocation


def _of_step() -> dict[str, int]:
    if os.environ["SLURM_STEP_NUM_TASKS"] != "1" and not settings.private:  # an interactive shell
        return _places("SLURM_STEP_NODELIST", "SLURM_STEP_TASKS_PER_NODE")
    tasks_here = os.environ.get("SLURM_GTIDS", "").count(",") + 1  # each starts its own job
    return {_HERE: max(1, int(os.environ.get("SLURM_CPUS_ON_NODE", "1")) // tasks_here)}


def _of_allocation() -> dict[str, int]:
    has_tasks = os.environ.get("SLURM_NTASKS", "1") != "1"
    return _places("SLURM_JOB_NODELIST", "SLURM_TASKS_PER_NODE" if has_tasks else "SLURM_JOB_CPUS_PER_NODE")


def _places(names_variable: str, counts_variable: str) -> dict[str, int]:
    """Combine a list of hosts, such as ``n[1-3]``, with a number for each, such as ``4(x2),1``."""
    try:
        command = ["scontrol", "show", "hostnames", os.environ[names_variable]]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=_ANSWER_S)
    except (OSError, subprocess.SubprocessError) as error:
        raise NodeLostError(
            f"cannot list the hosts of this Slurm allocation: {error}. Pass hosts=, or nodes=1 to stay here"
        ) from None
    own = (os.environ.get("SLURMD_NODENAME"), socket.gethostname(), socket.gethostname().partition(".")[0])
    names = [_HERE if name in own else name for name in done.stdout.split()]
    runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ.get(counts_variable, ""))
    counts = [int(count) for count, times in runs for _ in range(int(times or 1))]
    return dict(zip(names, counts if len(counts) == len(names) else [1] * len(names), strict=True))


def _scaled(places: dict[str, int], total: int) -> dict[str, int]:
    """Divide `total` ranks in proportion to the hosts' numbers, and omit the hosts that get none.

    >>> _scaled({"a": 6, "b": 2}, 4), _scaled({"a": 1, "b": 1}, 1)
    ({'a': 3, 'b': 1}, {'a': 1})
    """
    sums = list(itertools.accumulate(places.values(), initial=0))
    bounds = itertools.pairwise(-(-each * total // sums[-1]) for each in sums)
    return {name: end - first for name, (first, end) in zip(places, bounds, strict=True) if end > first}
