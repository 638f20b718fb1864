"""Starts the nodes of a job that spans hosts.

One host calls `start_first` and gets a `JoinToken`.  The job's engine carries it to the other hosts, which
call `start_joining`.  A join token contains the cluster's secret, so its text must never
appear in a command line, a log or a file that other users can read.
"""

import hashlib
import os
import socket
from collections.abc import Sequence

import msgspec

from dsm.base.settings import settings
from dsm.errors import UsageError
from dsm.protocol.wire.address import parse_address, show_address
from dsm.system.network.interfaces import Route, candidate_hosts
from dsm.system.processes import proc
from dsm.system.processes.manager_process import (
    ManagerStart,
    claim_address,
    manager_environment,
    start_detached,
)
from dsm.system.secret import make_secret
from dsm.system.tls.policy import NodePolicy


class JoinToken(msgspec.Struct, frozen=True):
    """Everything that a host needs to join a cluster."""

    #: Name of the first node's host, for messages.
    host: str
    #: The first node's ``host:port`` on each of its networks.
    addresses: tuple[str, ...]
    secret: str
    #: The first host's TLS variables.
    tls: tuple[tuple[str, str], ...] = ()

    @classmethod
    def create(cls, secret: str | None = None) -> JoinToken:
        """Return the join token to a new cluster on this host, still without addresses."""
        switch = {None: "", True: "on", False: "off"}[settings.tls_switch]
        tls = {"DSM_TLS": switch, **NodePolicy(os.environ).files}
        return cls(socket.gethostname(), (), secret or make_secret(), tuple(tls.items()))

    def with_addresses(self, hosts: Sequence[str], listening: str) -> JoinToken:
        """Return a copy that offers each of `hosts`, with the port in the address `listening`."""
        _, port = parse_address(listening)
        return self.offering([show_address(host, port) for host in hosts])

    def offering(self, addresses: Sequence[str]) -> JoinToken:
        """Return a copy that offers exactly these addresses."""
        return msgspec.structs.replace(self, addresses=tuple(addresses))

    def __repr__(self) -> str:
        return f"<JoinToken from {self.host}>"

    def __rich_repr__(self) -> list[tuple[str, str]]:  # the inherited method would show the secret
        return [("host", self.host)]

    def encode(self) -> str:
        """Return the join token as one line of text."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, text: str | bytes) -> JoinToken:
        """Parse the result of `encode`, or raise `UsageError`."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.MsgspecError, UnicodeError:
            raise UsageError(
                "cannot join the cluster: its join token is malformed. Install the same version of dsm on "
                "all hosts"
            ) from None

    def environment(self) -> dict[str, str]:
        """Return the environment for a manager of this cluster."""
        # A host may insist on TLS or have a certificate of its own, but only the first can turn TLS off.
        insisting = {"DSM_TLS": "on"} if NodePolicy(os.environ).is_everywhere else {}
        return manager_environment(self.secret) | dict(self.tls) | settings.tls_files | insisting

    def local_address(self) -> str:
        """Return the default local socket of this cluster's node on any host, as a value for DSM_NODE."""
        digest = hashlib.blake2s(self.secret.encode(), digest_size=8, person=b"socket").hexdigest()
        return f"@dsm-{proc.outer_user()}-job-{digest}"


def start_first(start: ManagerStart) -> JoinToken:
    """Start the first node of a new cluster.  Its socket defaults to `JoinToken.local_address`."""
    hosts = candidate_hosts(os.environ)
    join_token = JoinToken.create()
    start = start._replace(listener=start.listener or claim_address(join_token.local_address()))
    ready = start_detached(start, first_options(hosts), join_token.environment())
    return join_token.with_addresses(hosts, ready.listen)


def start_joining(join_token: JoinToken, route: Route, start: ManagerStart) -> None:
    """Start a node, and wait until it has joined the cluster."""
    start_detached(start, joining_options(route), join_token.environment())


def first_options(hosts: Sequence[str]) -> list[str]:
    """Return the options with which the first manager accepts connections to all of `hosts`."""
    wildcard = "::" if any(":" in host for host in hosts) else "0.0.0.0"
    return ["--listen", show_address(hosts[0] if len(hosts) == 1 else wildcard, 0)]


def joining_options(route: Route) -> list[str]:
    """Return the options with which a manager joins the first node along `route`."""
    return ["--listen", show_address(route.local_host, 0), "--join", route.peer]
