"""The ``dsm`` command.  `VERBS` lists its verbs (subcommands), and `main` runs one of them.

A verb is imported only when it runs, which keeps startup fast.  Each verb is a module or a `Verb`.  It
provides either ``main(arguments)``, which returns the exit status, or ``add_arguments(parser)`` and
``run(options)``.
"""

import argparse
import errno
import importlib
import io
import os
import signal
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dsm import _FURTHER_READING
from dsm.cli.arguments import CommandParser

#: Maps each verb to its location (a module, or ``module:object``) and its description.
VERBS = {
    "run": ("dsm.cli.run", "run a program with several workers, on this machine or over ssh"),
    "node": ("dsm.cli.node", "run one node in the foreground; nodes on several hosts form a cluster"),
    "serve": ("dsm.cli.serve", "run a lease server, which leases memory over TCP"),
    "lease": ("dsm.cli.leases:LEASE", "lease memory from a lease server and print its token"),
    "get": ("dsm.cli.leases:GET", "read from a lease"),
    "set": ("dsm.cli.leases:SET", "write into a lease"),
    "renew": ("dsm.cli.leases:RENEW", "change when a lease ends"),
    "release": ("dsm.cli.leases:RELEASE", "end a lease now"),
    "leases": ("dsm.cli.leases:LEASES", "list the leases of a lease server"),
    "bench": ("dsm.cli.bench", "measure how fast dsm is, compared with the best that this machine can do"),
    "status": ("dsm.cli.status", "show the clusters on this machine and why a job is stuck"),
    "dashboard": ("dsm.cli.dashboard", "watch and administer a cluster in a web browser"),
    "pages": (
        "dsm.cli.sql.command:PAGES_VERB",
        "show the pages of an array: their owners, copies and faults",
    ),
    "sql": (
        "dsm.cli.sql.command:SQL_VERB",
        "query pages, regions, nodes, workers, locks and barriers with SQL",
    ),
    "doctor": ("dsm.cli.doctor.command", "check this machine and its settings, and suggest fixes"),
    "report": ("dsm.cli.report", "print the details that a bug report needs, without secrets"),
    "version": ("dsm.cli.version", "print the versions of dsm, its libraries, Python and the kernel"),
}

#: Verbs that keep running when standard output is closed, because printing is not their main job.
_SERVICES = ("run", "node", "serve")
#: Write errors on standard output that are reported in one line instead of a traceback.
_OUTPUT_ERRORS = (errno.EPIPE, errno.ENOSPC, errno.EIO, errno.EBADF)


class Verb(NamedTuple):
    """The entry points of a verb that shares its module with other verbs."""

    add_arguments: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]


class _Parser(CommandParser):
    """A parser that raises an error if it cannot print its help; argparse would ignore the error."""

    def print_help(self, file: Any = None) -> None:
        """Print the help to `file`, by default to standard output."""
        (file or sys.stdout).write(self.format_help())


def _help() -> str:
    lines = [
        "usage: dsm VERB [options]",
        "",
        "Distributed shared memory for Python: numpy arrays that processes on several hosts share.",
        "",
        *(f"  {verb:<9} {about}" for verb, (_, about) in VERBS.items()),
        "",
        "`dsm VERB --help` explains a verb.  To begin:  dsm run -n 4 --nodes 2 program.py",
        "",
        _FURTHER_READING,
    ]
    return "\n".join(lines)


def _open_standard_streams() -> bool:
    """Open /dev/null for closed standard streams; return whether standard output was closed.

    Otherwise, the next file to be opened would get the stream's descriptor and receive its output.
    """
    output_was_closed = False
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(descriptor)
        except OSError:
            output_was_closed = output_was_closed or descriptor == 1
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
            if getattr(sys, name) is None:
                setattr(sys, name, open(descriptor, "w" if descriptor else "r", closefd=False))  # noqa: SIM115
    return output_was_closed


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command.

    Parameters
    ----------
    arguments
        The verb and its arguments; by default ``sys.argv[1:]``.

    Returns
    -------
    int
        The exit status.
    """
    output_was_closed = _open_standard_streams()
    rest = list(sys.argv[1:] if arguments is None else arguments)
    verb = rest.pop(0) if rest else "--help"
    if verb == "--version":
        verb = "version"
    if output_was_closed and verb not in _SERVICES:
        # Writing must fail as it does on a closed descriptor.
        sys.stdout = open(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC), "w")  # noqa: SIM115
    try:
        try:
            return _run(verb, rest)
        finally:
            sys.stdout.flush()  # argparse exits after printing its help
    except OSError as error:
        if error.errno not in _OUTPUT_ERRORS or (error.errno == errno.EBADF and not output_was_closed):
            raise
        # The interpreter flushes standard output again at exit, and that flush must not fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if error.errno == errno.EPIPE:
            return 128 + signal.SIGPIPE
        name = f"dsm {verb}" if verb in VERBS else "dsm"
        print(f"{name}: standard output: {error.strerror}", file=sys.stderr)
        return 1


def _run(verb: str, arguments: list[str]) -> int:
    if verb in ("-h", "--help", "help"):
        print(_help())
        return 0
    if verb not in VERBS:
        print(f"dsm: unknown verb {verb!r}. The verbs are {', '.join(VERBS)}", file=sys.stderr)
        return 2
    place, about = VERBS[verb]
    module, _, name = place.partition(":")
    target: Any = importlib.import_module(module)
    if name:
        target = getattr(target, name)
    if hasattr(target, "main"):
        return int(target.main(arguments) or 0)
    parser = _Parser(prog=f"dsm {verb}", description=f"{about[0].upper()}{about[1:]}.")
    target.add_arguments(parser)
    options = parser.parse(arguments)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # the terminal may not be able to show a name
    return int(target.run(options) or 0)
