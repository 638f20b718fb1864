"""An OpenSSH server with its own keys and configuration, for simulated hosts.

It listens on the loopback interface of the last host, and runs each command on the host that the client
asked for.  Neither side reads ~/.ssh.
"""

import contextlib
import os
import shlex
import shutil
import subprocess

import pytest

from helpers.commands import CommandProcess

# The network namespace is new, so every port is free.
_SERVER = """
ListenAddress 127.0.0.1:2222
HostKey {directory}/host
AuthorizedKeysFile {directory}/user.pub
AuthenticationMethods publickey
PidFile none
StrictModes no
PermitUserRC no
SetEnv HOME={directory}
AcceptEnv ENTER
ForceCommand echo Welcome; exec "$ENTER" sh -c "$SSH_ORIGINAL_COMMAND"
"""
_CLIENT = """
Host down
Port 1
Host *
HostName 127.0.0.1
Port 2222
HostKeyAlias test
IdentityFile {directory}/user
IdentityAgent none
UserKnownHostsFile {directory}/known
GlobalKnownHostsFile none
KexAlgorithms curve25519-sha256
"""
# sshd needs /run/sshd.  These mounts exist only in its own mount namespace.
_START = """
mkdir -p run/sshd run/netns
mount -n --rbind /run/netns run/netns
mount -n --rbind run /run
exec "$@"
"""


@contextlib.contextmanager
def ssh_server(hosts, directory):
    """Yield the server's process id, and the value of DSM_SSH for a launcher on the last host."""
    sshd = shutil.which("sshd", path=os.environ["PATH"] + ":/usr/sbin")
    if not sshd or not shutil.which("ssh"):
        pytest.skip("needs OpenSSH's client and server")
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / key], check=True)
    (directory / "known").write_text("test " + (directory / "host.pub").read_text())
    (directory / "server").write_text(_SERVER.format(directory=directory))
    entries = [f"Host {name}\nSetEnv ENTER={hosts.command(n)[0]}\n" for n, name in enumerate(hosts.names)]
    (directory / "client").write_text("".join(entries) + _CLIENT.format(directory=directory))
    command = [*hosts.command(-1), "sh", "-ec", _START, "sh", sshd, "-De", "-f", directory / "server"]
    server = CommandProcess(command, directory, {})
    try:
        server.wait_stderr("Server listening")
        yield server.pid, shlex.join(["ssh", "-F", str(directory / "client")])
    finally:
        server.stop()
