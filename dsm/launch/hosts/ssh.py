"""Builds the command and the environment with which an agent starts on a host.

Only the path of Python and its search path pass through the remote shell.  The program's arguments, the
settings and the secret go through ssh's standard input.
"""

import os
import re
import shlex
import socket
import sys
from collections.abc import Sequence

from dsm.base.settings import JOB, settings
from dsm.errors import UsageError
from dsm.system.processes.manager_process import manager_environment

_FORWARDED = re.compile(r"PYTHON(?!HOME)\w+|\w+_NUM_THREADS")
#: ssh uses the first value of an option, so DSM_SSH can override these.  It may reuse a shared connection,
#: but must not create one, which would end with the job.
_OPTIONS = ("-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=15", "-o", "ControlMaster=no")
#: The agent is one task, which may use all of the allocation's processors on its host.
_SRUN_OPTIONS = ("--nodes=1", "--ntasks=1", "--ntasks-per-node=1", "--overlap", "--whole", "--export=ALL")
#: Defaults for the user's own steps.  srun would give the agent only one task's share, or change its streams.
_STEP_DEFAULTS = re.compile(
    r"SRUN_CPUS_PER_TASK|SLURM_(\w+_PER_TASK|CPUS_PER_GPU|NTASKS_PER_(CORE|GPU|SOCKET)|\w+_BIND\w*|EXACT"
    r"|EXCLUSIVE|DISTRIBUTION|LABELIO|STD\w+MODE)"
)


def remote_shell() -> list[str]:
    """Return the user's ssh command."""
    try:
        program, *arguments = shlex.split(settings.ssh)
        return [os.path.expanduser(program), *arguments]
    except ValueError as error:
        raise UsageError(f"cannot parse DSM_SSH: {error}. Write a command, like ssh -p 2222") from None


def _uses_srun() -> bool:
    return os.path.basename(remote_shell()[0]) == "srun"


def _step_defaults() -> dict[str, str]:
    """Return the variables that srun must not see.  The agent sets them again for its workers."""
    return {name: it for name, it in os.environ.items() if _STEP_DEFAULTS.fullmatch(name) and _uses_srun()}


def _python() -> str:
    return settings.python or sys.executable


def is_local(host: str) -> bool:
    """Return whether a name in a list of hosts stands for this one."""
    own = socket.gethostname()
    return host in ("localhost", own, own.partition(".")[0])


def agent_command(host: str) -> list[str]:
    """Return the command that starts the agent on `host`.  This host needs no ssh."""
    command = [_python(), "-P", "-m", "dsm.launch.hosts.agent"]
    environment = os.environ if settings.python else manager_environment()
    if path := environment.get("PYTHONPATH"):
        path = os.pathsep.join(map(os.path.abspath, path.split(os.pathsep)))
        command = ["env", f"PYTHONPATH={path}", *command]
    if is_local(host):
        return [os.path.expanduser(word) for word in command]
    words = ("~/" + shlex.quote(word[2:]) if word.startswith("~/") else shlex.quote(word) for word in command)
    shell, script = remote_shell(), f"exec {' '.join(words)}"
    if _uses_srun():
        return [*shell, *_SRUN_OPTIONS, f"--nodelist={host}", "sh", "-c", script]
    return [*shell, *_OPTIONS, host, script]


def agent_environment() -> dict[str, str]:
    """Return the environment for `agent_command`."""
    hidden = {"DSM_SECRET", *_step_defaults()}
    return {name: value for name, value in os.environ.items() if name not in hidden}


def forwarded_environment(exported: Sequence[str]) -> dict[str, str]:
    """Return the variables to set on every host; `exported` names additional ones."""
    variables = settings.forwarded(JOB) | {
        name: value for name, value in os.environ.items() if name in exported or _FORWARDED.fullmatch(name)
    }
    variables["DSM_PROGRESS"] = "on" if settings.shows_progress else "off"
    return variables | _step_defaults()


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
