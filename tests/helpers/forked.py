"""Run `dsm` commands as forks of a fork server, which saves the imports of every process.

The real command runs, with real pipes and exit statuses.  If it is `dsm run`, its managers and workers are
forks too.  A fork has all modules loaded, shows the server's command line in /proc, and runs no finalizers at
exit.  Tests of imports, start-up, process trees and exit must therefore start new interpreters.
"""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import signal
import subprocess
import sys
import types
from collections import namedtuple

from dsm import cli
from dsm.system.processes.interpreter import module_command
from dsm.testing import forkserver
from dsm.testing.starting import ForkServer

_VERBS = [cli.VERBS[verb][0].partition(":")[0] for verb in ("run", "serve", "lease", "status", "sql")]
_fork_exec = subprocess._fork_exec
#: The arguments of `_fork_exec` that all versions of Python have.  A stream is -1 if the child inherits it.
_Request = namedtuple(
    "_Request",
    "command executables close_fds kept_fds directory variables stdin stdin_end stdout_end stdout stderr_end "
    "stderr report_end report restore_signals new_session group gid gids uid umask before_exec",
)


class CommandServer(ForkServer):
    """A fork server for ``python -m dsm`` that also imports `libraries`."""

    def __init__(self, *libraries):
        super().__init__([__name__, *_VERBS, "numpy.random", *libraries])

    @contextlib.contextmanager
    def forking(self):
        """Make `subprocess` fork its `dsm` commands from this server inside the ``with`` block."""
        before, subprocess._fork_exec = subprocess._fork_exec, self._start_command
        try:
            yield
        finally:
            subprocess._fork_exec = before

    def _start_command(self, *arguments):
        request = _parse(arguments)
        is_special = request.before_exec or request.new_session or len(request.kept_fds) > 1
        if request.command[:3] != [sys.executable, "-m", "dsm"] or is_special:
            return _fork_exec(*arguments)
        streams = _streams(request)
        details = json.dumps([streams, request.directory, request.command[3:]])
        process = self.start(
            module_command(__name__, details),
            env=request.variables,
            pass_fds=sorted(set(streams) - {1, 2}),
            own_group=request.group == 0,
        )
        os.close(process._pidfd)  # `subprocess` waits for the process
        return process.pid


def _parse(arguments):
    request = _Request(*arguments[: len(_Request._fields)])
    pairs = (os.fsdecode(each).split("=", 1) for each in request.variables or ())
    return request._replace(
        command=list(map(os.fsdecode, request.command)),
        directory=os.path.abspath(request.directory or "."),
        variables=dict(os.environ if request.variables is None else pairs),
    )


def _streams(request):
    given = request.stdin, request.stdout, request.stderr
    return [number if descriptor < 0 else descriptor for number, descriptor in enumerate(given)]


def _redirect(streams, kept=()):
    """Make `streams` the standard streams, and close all other descriptors except `kept`."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
    for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *kept}:
        os.closerange(descriptor, descriptor + 1)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        is_raw = number > 0 and bool(os.environ.get("PYTHONUNBUFFERED"))
        file = os.fdopen(number, "wb" if number else "rb", 0 if is_raw else -1, closefd=False)
        errors = getattr(sys, name).errors
        stream = io.TextIOWrapper(file, errors=errors, line_buffering=number == 2, write_through=is_raw)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _start_child(*arguments):
    """Start a launcher's child.  A manager or a script runs in the fork, without an exec."""
    request = _parse(arguments)
    match request.command:
        case [sys.executable, "-P", "-m", "dsm.manager", *words]:
            program = sys.modules["dsm.manager.__main__"].main
        case [sys.executable, *words] if words[0].endswith(".py"):
            program = _run_script
        case _:
            return _fork_exec(*arguments)
    if child := os.fork():
        return child
    try:
        _imitate_exec(request)
        forkserver._end(_status(program, words))
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(1)  # never return into the launcher's code


def _imitate_exec(request):
    gc.freeze()  # the launcher's garbage must not close descriptors whose numbers are reused
    subprocess._fork_exec = _fork_exec
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    if request.new_session:
        os.setsid()
    elif request.group >= 0:
        os.setpgid(0, request.group)
    if request.before_exec:
        request.before_exec()
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.variables)
    forkserver._show_environment()
    _redirect(_streams(request), set(request.kept_fds) - {request.report})


def _run_script(words):
    sys.argv = words
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__file__ = path = os.path.abspath(words[0])
    sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, vars(module))


def _status(program, words):
    """Call a program, report an exception as the interpreter does, and return the exit status."""
    try:
        return program(words) or 0
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return end.code or 0
        print(end.code, file=sys.stderr)
    except Exception as error:
        sys.last_exc = sys.last_value = error
        sys.excepthook(*sys.exc_info())
    return 1


def main(arguments):
    """Run one command in a fork of the server."""
    streams, directory, words = json.loads(arguments[0])
    os.chdir(directory)
    _redirect(streams)
    subprocess._fork_exec = _start_child
    return _status(cli.main, words)
