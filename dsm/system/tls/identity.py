"""Loads and checks the certificate and key with which a process proves who it is.

Host names are not checked, because nodes dial numeric addresses.  Instead, the secret's handshake covers the
server's certificate (`dsm.protocol.wire.handshake.bound_secret`), so a certificate from the same authority is
not enough to intercept a connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import stat
from collections.abc import Mapping
from typing import ClassVar, NoReturn, cast

from dsm.errors import UsageError
from dsm.system.tls.connection import TlsSocket, reason_of


class TlsIdentity:
    """The TLS contexts of a process.  The arguments are paths of PEM files."""

    socket_class: ClassVar[type[TlsSocket]] = TlsSocket

    def __init__(self, certificate: str, key: str, authorities: str, is_server: bool) -> None:
        self.client = _context(ssl.PROTOCOL_TLS_CLIENT, certificate, key, authorities)
        #: A server's own certificate, as its clients receive it.
        self.certificate = b""
        if is_server:
            self._server = _context(ssl.PROTOCOL_TLS_SERVER, certificate, key, authorities)
            self._server.num_tickets = 0  # sessions are never resumed
            try:
                self.certificate = self._connect_to_self()
            except ssl.SSLError as error:
                raise UsageError(
                    f"cannot use the TLS certificate {certificate}: {reason_of(error)}. It must be valid by "
                    "this host's clock, allow server and client authentication, and be signed by an "
                    "authority in DSM_TLS_CA"
                ) from None

    @classmethod
    def from_files(cls, files: Mapping[str, str], is_server: bool) -> TlsIdentity:
        """Load the files that `Settings.tls_files` names, or raise `UsageError`."""
        if "DSM_TLS_CERT" not in files:
            raise UsageError(f"{' and '.join(files)} cannot be used without a certificate. Set DSM_TLS_CERT")
        certificate = files["DSM_TLS_CERT"]
        key = files.get("DSM_TLS_KEY", certificate)
        for name, path in files.items():
            if not os.path.isfile(path) or not os.access(path, os.R_OK):
                raise UsageError(f"{name}={path} is not a readable file. Set it to a PEM file on this host")
        identity = cls(certificate, key, files.get("DSM_TLS_CA", certificate), is_server)
        if os.stat(key).st_mode & (stat.S_IROTH | stat.S_IWOTH):
            raise UsageError(f"every user can access the TLS key {key}. Run `chmod o-rw {key}`")
        return identity

    @classmethod
    def from_text(cls, pem: str) -> TlsIdentity:
        """Load a job's certificate and key.  `ssl` reads keys only from files, so this uses one in memory."""
        with open(os.memfd_create("dsm-tls", os.MFD_CLOEXEC), "wb", buffering=0) as file:
            file.write(pem.encode())
            path = f"/proc/self/fd/{file.fileno()}"
            return cls(path, path, path, is_server=True)

    def wrap(self, sock: socket.socket, is_server: bool = False) -> TlsSocket:
        """Take over the descriptor of a TCP socket, without starting the handshake."""
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        context = self._server if is_server else self.client
        context.sslsocket_class = self.socket_class
        return cast(TlsSocket, context.wrap_socket(sock, is_server, do_handshake_on_connect=False))

    def _connect_to_self(self) -> bytes:
        """Shake hands in memory, so that a bad certificate fails early and on its own host."""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        client, server = self.client.wrap_bio(down, up), self._server.wrap_bio(up, down, server_side=True)
        for end in (client, server) * 3:  # the third round trip is for a HelloRetryRequest
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        certificate = client.getpeercert(binary_form=True)
        assert certificate
        return certificate


def _context(protocol: int, certificate: str, key: str, authorities: str) -> ssl.SSLContext:
    def refuse_password() -> NoReturn:  # OpenSSL would ask on the terminal
        raise UsageError(
            f"cannot load the TLS key {key}: it is protected by a password. Make a private copy without one: "
            f"`openssl pkey -in {key} -out NEW`"
        )

    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except OSError as error:
        raise UsageError(
            f"cannot load the TLS certificate {certificate} with the key {key}: {reason_of(error)}. Set "
            "DSM_TLS_CERT and DSM_TLS_KEY to PEM files that belong together"
        ) from None
    try:
        context.load_verify_locations(authorities)
    except OSError as error:
        raise UsageError(
            f"cannot load the TLS authorities in {authorities}: {reason_of(error)}. Set DSM_TLS_CA to a PEM "
            "file of certificates"
        ) from None
    return context
