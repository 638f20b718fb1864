"""Parses ``--hosts``, and builds the command and the environment with which an agent starts on a host.

Only the path of Python and its search path pass through the remote shell.  The program's arguments, the
settings and the secret go through ssh's standard input.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import sys
from collections.abc import Sequence

from dsm.errors import UsageError
from dsm.system.processes.manager_process import manager_environment

_HOST = re.compile(r"((?:\w[\w.@-]*@)?(?:\w[\w.-]*|\[[\da-fA-F:.]+\]))(?::(\d{1,9}))?", re.ASCII)
_FORWARDED = re.compile(r"DSM_(?!SECRET)\w+|PYTHON(?!HOME)\w+|\w+_NUM_THREADS")
#: ssh uses the first value of an option, so DSM_SSH can override these.  It may reuse a shared connection,
#: but must not create one, which would end with the job.
_OPTIONS = ("-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=15", "-o", "ControlMaster=no")


def parse_hosts(text: str) -> dict[str, int | None]:
    """Return the number of workers on each host, or None if the text gives none.

    >>> parse_hosts("alpha:4,ann@[fd00::2]")
    {'alpha': 4, 'ann@fd00::2': None}
    """
    hosts: dict[str, int | None] = {}
    for entry in re.split(r"\s*[,\n]\s*", text.strip()):
        if not (match := _HOST.fullmatch(entry)):
            raise UsageError(f"invalid host {entry!r} in --hosts. Write [USER@]HOST[:WORKERS], like alpha:4")
        name = match[1].replace("[", "").replace("]", "")
        if name in hosts:
            raise UsageError(f"--hosts lists {name} twice. List it once, with its total number of workers")
        hosts[name] = int(match[2]) if match[2] else None
    return hosts


def remote_shell() -> list[str]:
    """Return the user's ssh command."""
    try:
        return shlex.split(os.environ.get("DSM_SSH", "")) or ["ssh"]
    except ValueError as error:
        raise UsageError(f"cannot parse DSM_SSH: {error}. Write a command, like ssh -p 2222") from None


def _python() -> str:
    return os.environ.get("DSM_PYTHON") or sys.executable


def agent_command(host: str) -> list[str]:
    """Return the command that starts the agent on `host`.  This host needs no ssh."""
    command = [_python(), "-P", "-m", "dsm.cli.launch.hosts.agent"]
    environment = os.environ if os.environ.get("DSM_PYTHON") else manager_environment()
    if path := environment.get("PYTHONPATH"):
        path = os.pathsep.join(map(os.path.abspath, path.split(os.pathsep)))
        command = ["env", f"PYTHONPATH={path}", *command]
    own = socket.gethostname()
    if host in ("localhost", own, own.partition(".")[0]):
        return [os.path.expanduser(word) for word in command]
    words = ("~/" + shlex.quote(word[2:]) if word.startswith("~/") else shlex.quote(word) for word in command)
    return [*remote_shell(), *_OPTIONS, host, f"exec {' '.join(words)}"]


def forwarded_environment(exported: Sequence[str]) -> dict[str, str]:
    """Return the variables to set on every host; `exported` names additional ones."""
    variables = {
        name: value for name, value in os.environ.items() if name in exported or _FORWARDED.fullmatch(name)
    }
    variables["DSM_PROGRESS"] = os.environ.get("DSM_PROGRESS") or ("on" if os.isatty(2) else "off")
    return variables


def explain_exit(host: str, status: int | None) -> str:
    """Explain why ssh exited with `status` before the agent had started."""
    if status == 255:
        check = shlex.join([*remote_shell(), host, "true"])
        return f"ssh could not log in. Check that `{check}` works without a prompt"
    if status in (126, 127):
        return f"it cannot run {_python()}. Install Python there, or set DSM_PYTHON to its path on the hosts"
    return (
        f"{_python()} did not start dsm (status {status}). Install this version of dsm there, or set "
        "DSM_PYTHON to a Python that has it"
    )
