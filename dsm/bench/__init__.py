"""The rows of ``dsm bench``, which measure dsm on this machine and compare it with the best possible result.

Absolute times mean little on shared machines, so every row has a baseline that is measured in the same run.
"""

import os

KERNEL_ROWS = [
    "stencil",
    "cg",
    "pagerank",
    "gradient",
    "pipeline",
    "transpose",
    "buckets",
    "tasks",
    "embedding",
    "lu",
    "drift",
    "radix",
    "quicksort",
    "search",
    "cholesky",
    "strips",
]
#: Each row, and the module that has it in its ``ROWS``.
ROWS = {
    **dict.fromkeys(("hit", "scan"), "basic"),
    **dict.fromkeys(("contended", "barrier", "atomic"), "synchronization"),
    "metadata": "basic",
    **dict.fromkeys(("lock", "local"), "synchronization"),
    **dict.fromkeys(("fault", "fault --write", "busy"), "faults.latency"),
    "local-barrier": "synchronization",
    **dict.fromkeys(("allreduce", "alltoall"), "collectives"),
    "steps": "faults.steps",
    "topology": "faults.topology",
    **dict.fromkeys(("strides", "random"), "arrays.access"),
    **dict.fromkeys(("save", "syscalls"), "arrays.system_calls"),
    **dict.fromkeys(("npy-save", "npy-load"), "arrays.npy_files"),
    **dict.fromkeys(KERNEL_ROWS, "kernels.rows"),
    "loops": "kernels.loops",
    "numpy": "arrays.whole",
    "formats": "arrays.formats",
    "columns": "arrays.columns",
    "turns": "arrays.turns",
    "rows": "arrays.rows",
    **dict.fromkeys(("indices", "maps"), "arrays.indices"),
    **dict.fromkeys(("sharing", "dirty", "fill"), "arrays.release"),
    "advice": "jobs.advice",
    "replicas": "jobs.replicas",
    "watched": "arrays.watched",
    "dashboard": "jobs.dashboard",
    "profile": "jobs.profile",
    "races": "jobs.races",
    "pages": "services.store",
    "get": "services.store",
    "tls": "faults.transports",
    "limit": "arrays.memory_limit",
    "spill": "arrays.spill",
    "large": "arrays.large",
    "start": "jobs.starting",
    "start-hosts": "jobs.starting",
    **dict.fromkeys(("blocks", "leases", "clients"), "services.memory"),
    **dict.fromkeys(("kmeans", "tsp", "matmul", "sort", "placement"), "jobs.programs"),
}
#: Names for several rows.
GROUPS = {
    "basic": ["hit", "fault", "fault --write", "scan", "lock", "barrier", "atomic", "metadata"],
    "goals": ["fault", "busy", "lock", "barrier", "stencil", "columns", "start"],
    "kernels": KERNEL_ROWS,
    "release": ["stencil", "columns", "sharing", "dirty", "fill"],
    "memory": ["blocks", "leases", "clients", "npy-save", "npy-load", "limit", "spill"],
    "programs": ["kmeans", "tsp", "matmul", "sort"],
    # `large` needs 14 GiB of memory, and `start-hosts` needs root for its namespaces.
    "all": [row for row in ROWS if row != "large" and (row != "start-hosts" or os.geteuid() == 0)],
}
