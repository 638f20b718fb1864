"""Simulated hosts for launchers: a `Network` with host names, a shared home directory and a remote shell.

The hosts have no route out.  They share this machine's files and process ids.  Each has its own /dev/shm,
where killed MPI jobs leave files.
"""

import contextlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Self

from dsm.errors import LimitError
from dsm.testing import hub
from dsm.testing.network import Network, ip

_NAMES = ("alpha", "beta", "gamma", "delta")
#: The variables that the remote shell keeps.  A launcher must forward all others itself, as with ssh.
_LOGIN_VARIABLES = re.compile(r"PATH|LANG|PYTHON\w+|OPENBLAS_NUM_THREADS|DSM_\w+_MARK|DSM_FAILURE_TIMEOUT")
# `ip netns exec` creates a mount namespace, so only the command sees these mounts.
_ENTER = """#!/bin/sh
export HOME={home}
exec {network} unshare --uts sh -ec '
    hostname {name}; mount -n --bind "$HOME/../hosts" /etc/hosts
    mount -n --bind "$HOME/../shm-{name}" /dev/shm; exec "$@"' sh "$@"
"""
_REMOTE_SHELL = """#!/bin/sh
while getopts :o:p:l:i:F:e: option; do :; done
shift $((OPTIND - 1))
host=$1
shift
cd {home} || exit 255
[ -x "../on-$host" ] || {{ echo "unknown host $host" >&2; exit 255; }}
exec setsid --fork --wait env -i {variables} "../on-$host" sh -c "$*"
"""


class Hosts:
    """Up to four hosts named alpha, beta, gamma and delta, each with an interface net0; a context manager.

    Parameters
    ----------
    count : int
        Number of hosts.
    latency_s, loss : float
        The delay of a packet in each direction, and the fraction of packets that are dropped.  If either is
        set, packets bypass the switch, so ``network.cut`` has no effect.

    Attributes
    ----------
    names, addresses : list of str
        Every host can resolve these names.
    home : Path
        ``$HOME`` on all hosts; empty at first.
    remote_shell : str
        A program to use in place of ssh.  It ignores options before the host name.

    Raises
    ------
    LimitError
        This process cannot create the namespaces or devices.
    """

    def __init__(self, count: int = 2, latency_s: float = 0, loss: float = 0) -> None:
        self.names = [_NAMES[host] for host in range(count)]
        self.addresses = [Network.address(host) for host in range(count)]
        with contextlib.ExitStack() as stack:
            self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsm-hosts-")))
            self.network = stack.enter_context(Network(count))
            self.home = self._directory / "home"
            self.home.mkdir()
            self.remote_shell = str(self._directory / "remote-shell")
            self._write_files()
            if latency_s or loss:
                self._connect_hub(stack, latency_s, loss)
            self._stack = stack.pop_all()

    def _write_files(self) -> None:
        lines = map("{} {}\n".format, ["127.0.0.1", *self.addresses], ["localhost", *self.names])
        (self._directory / "hosts").write_text("".join(lines))
        home = shlex.quote(str(self.home))
        kept = (f"{name}={value}" for name, value in os.environ.items() if _LOGIN_VARIABLES.fullmatch(name))
        scripts = {self.remote_shell: _REMOTE_SHELL.format(home=home, variables=shlex.join(kept))}
        for host, name in enumerate(self.names):
            (self._directory / f"shm-{name}").mkdir()
            network = shlex.join(self.network.command(host))
            scripts[self.command(host)[0]] = _ENTER.format(home=home, name=name, network=network)
        for path, text in scripts.items():
            Path(path).write_text(text)
            os.chmod(path, 0o700)

    def _connect_hub(self, stack: contextlib.ExitStack, latency_s: float, loss: float) -> None:
        program = [sys.executable, "-IS", hub.__file__, str(len(self.names)), str(latency_s), str(loss)]
        command = ["ip", "netns", "exec", self.network.switch, *program]
        process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        stack.callback(process.kill)
        assert process.stdout is not None
        if not process.stdout.readline():
            raise LimitError(
                "cannot add latency or loss: the hub did not start. Allow access to /dev/net/tun"
            )
        for host, namespace in enumerate(self.network.hosts):
            ip("-n", namespace, "link", "del", "net0")
            ip("-n", self.network.switch, "link", "set", f"tap{host}", "netns", namespace)
            ip("-n", namespace, "link", "set", f"tap{host}", "name", "net0", "up")
            ip("-n", namespace, "addr", "add", f"{self.addresses[host]}/24", "dev", "net0")

    def command(self, host: int) -> list[str]:
        """Return a command prefix that runs a program on a host.  It keeps the pid and the environment."""
        return [str(self._directory / f"on-{self.names[host]}")]

    def processes(self) -> set[int]:
        """Return the ids of all processes on the hosts."""
        return {int(pid) for name in self.network.hosts for pid in ip("netns", "pids", name).split()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
