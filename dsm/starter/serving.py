"""The program of every rank but the first.  Under Dask or Ray, its input tells it how to join the job."""

import os
import pickle
import signal
import sys
import threading

from dsm.starter import versions
from dsm.worker import elastic
from dsm.worker.attach import attach
from dsm.worker.loops import calls


def serve(holds_output: bool) -> None:
    """Run the calls of rank 0 until it ends the job."""
    node = attach()
    if versions.mismatch(node):  # rank 0 reports it
        return
    node._lead(None)
    calls.serve(node._as_rank(), holds_output)


def _exit_at_end_of_input() -> None:
    """The engine's worker has died, or has been told that the job is over."""
    while os.read(0, 1):
        pass
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    """Join the job, and serve it."""
    if sys.argv[1:] == ["--engine"]:
        token, rank, size = pickle.load(sys.stdin.buffer)
        threading.Thread(target=_exit_at_end_of_input, name="dsm-engine", daemon=True).start()
        elastic.join("rank", token, rank=rank, size=size)
    serve(holds_output=True)
