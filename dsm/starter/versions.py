"""Checks that all ranks run one minor version of Python.

Functions travel as bytecode, which crashes any other version.  The ranks compare their versions after they
have attached, so the check is the same however they were started.
"""

import socket
import sys

from dsm.worker.node import Node


def mismatch(node: Node) -> str:
    """Explain why the ranks cannot share functions, or return an empty string.  All ranks must call this."""
    minors = node.allgather(sys.version_info.minor)
    other = next((rank for rank, minor in enumerate(minors) if minor != minors[0]), None)
    if other is None:
        return ""
    hosts = node.allgather(socket.gethostname())
    return (
        f"rank {other} on host {hosts[other]} runs Python 3.{minors[other]}, but rank 0 on host {hosts[0]} "
        f"runs Python 3.{minors[0]}, and functions cannot travel between versions. Use Python 3.{minors[0]} "
        "on all hosts. Over ssh and srun, DSM_PYTHON sets its path"
    )
