"""A worker process of a `Cluster`: ``python -m dsm.testing.serving DESCRIPTOR PARENT``.

It attaches to its node, then runs the functions that arrive over a pipe, until the pipe closes or the parent
dies.
"""

from __future__ import annotations

import sys
import traceback
from multiprocessing.connection import Connection

import dsm
from dsm.system.processes.parent_death import kill_on_parent_death
from dsm.testing.cluster import WorkerFailed


def main(arguments: list[str]) -> None:
    """Attach, and run functions until the pipe closes."""
    descriptor, parent = map(int, arguments)
    kill_on_parent_death(parent)
    try:
        _serve(Connection(descriptor))
    except KeyboardInterrupt:
        sys.excepthook = lambda *error: None  # Ctrl-C also reaches the parent, which reports it
        raise


def _serve(pipe: Connection) -> None:
    try:
        node = dsm.attach()
    except Exception as error:
        pipe.send((False, error))
        return
    pipe.send((True, None))
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError, ConnectionError:
            break
        except Exception as error:
            pipe.send((False, WorkerFailed(f"the worker cannot import the function: {error!r}")))
            continue
        try:
            answer = (True, function(node, *arguments))
        except Exception as error:
            error.add_note("".join(traceback.format_exception(error)))
            answer = (False, error)
        try:
            pipe.send(answer)
        except ConnectionError:
            break
        except Exception as error:
            pipe.send((False, WorkerFailed(f"the worker cannot pickle the result: {error!r}")))
    node.close()


if __name__ == "__main__":
    main(sys.argv[1:])
