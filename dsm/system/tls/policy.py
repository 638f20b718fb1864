"""Decides from the environment which connections use TLS.

By default, a connection uses TLS if it leaves its host.  Importing `ssl` and `cryptography` takes time, so a
process whose connections all stay on its host does not import them.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, TypeGuard

from dsm.base.settings import Settings
from dsm.system.network.sockets import is_loopback_ip

if TYPE_CHECKING:
    from dsm.system.tls.connection import TlsSocket
    from dsm.system.tls.identity import TlsIdentity


class TlsPolicy:
    """The TLS settings of a lease client, and the base class for servers."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        settings = Settings(environ)
        self.is_off = settings.tls_switch is False
        #: The site's certificate, key and authorities, by variable.
        self.files = {} if self.is_off else settings.tls_files
        #: Whether connections within this host use TLS too.
        self.is_everywhere = bool(self.files)

    def covers(self, is_local: bool) -> bool:
        """Return whether a connection must use TLS, given whether it stays on this host."""
        return self.is_everywhere or not (self.is_off or is_local)

    @functools.cached_property
    def identity(self) -> TlsIdentity:
        """The TLS contexts.  Raises `UsageError` if the site's files are unusable."""
        return self._load()

    def _load(self) -> TlsIdentity:
        from dsm.system.tls.identity import TlsIdentity

        return TlsIdentity(self.files, is_server=False)


class ServerPolicy(TlsPolicy):
    """The TLS settings of a process that accepts connections.  DSM_TLS=on also covers local ones."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        super().__init__(environ)
        self.is_everywhere |= bool(Settings(environ).tls_switch)

    def covers_any(self, listeners: Iterable[socket.socket]) -> bool:
        """Return whether a connection to one of these sockets may have to use TLS."""
        return any(self.covers(is_loopback_ip(each.getsockname()[0])) for each in listeners)

    def _load(self) -> TlsIdentity:
        from dsm.system.tls.identity import TlsIdentity

        return TlsIdentity(self.files, is_server=True)


class NodePolicy(ServerPolicy):
    """The TLS settings of a manager, whose C code continues the connections."""

    def _load(self) -> TlsIdentity:
        from dsm.system.tls.native import NodeIdentity

        return NodeIdentity(self.files, is_server=True)


def is_encrypted(sock: socket.socket) -> TypeGuard[TlsSocket]:
    """Return whether a socket uses TLS, without importing `ssl`."""
    return hasattr(sock, "bridge")
