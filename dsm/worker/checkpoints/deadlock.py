"""Recognizes a job in which some ranks assign `Node.step` while the others wait for them elsewhere."""

from dsm.base.types import JOB_BARRIER
from dsm.errors import DSMError, UsageError
from dsm.inspection import SilentManager, ask_status
from dsm.protocol.wire.monitoring.status import WaitStatus


def check_progress(address: str, timeout_s: float) -> None:
    """Raise `UsageError` if every worker has been blocked for `timeout_s`, and one of them not in this step.

    A worker that is computing, or waiting for anything outside dsm, may still release the others.
    """
    try:
        cluster = ask_status(address)
    except OSError, DSMError:  # the barrier reports a dead manager
        return
    if isinstance(cluster, SilentManager) or cluster.silent:
        return
    elsewhere: dict[int, WaitStatus] = {}
    for worker in (worker for node in cluster.nodes for worker in node.workers):
        waits = [wait for wait in worker.waits if wait.since_s >= timeout_s and not wait.count]
        if any(wait.kind == "barrier" and (wait.name or "").startswith(JOB_BARRIER) for wait in waits):
            continue
        main = next((wait for wait in waits if wait.thread == worker.pid and not wait.fenced), None)
        if main is None:
            return
        elsewhere[worker.rank] = main
    if elsewhere:
        rank, wait = min(elsewhere.items())
        raise UsageError(
            f"cannot set node.step: rank {rank} is waiting for {wait.kind} {wait.name!r} instead, and all "
            f"workers have been blocked for {timeout_s:g} s. Assign node.step on every rank at the same "
            "point. If that wait can end by itself, raise DSM_DEADLOCK_TIMEOUT"
        )
