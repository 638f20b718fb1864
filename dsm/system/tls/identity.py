"""Creates the TLS contexts of a process, with the site's certificate or a new one.

The secret's handshake runs inside TLS and covers the server's certificate
(`dsm.protocol.wire.handshake.bound_secret`).  That proves who both ends are, so by default a server makes its
own certificate, and a client accepts any.  With a site's files, both ends must also have a certificate from
the site's authority.
"""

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
    """The TLS contexts of a process.  `files` is `Settings.tls_files`; unusable ones raise `UsageError`."""

    socket_class: ClassVar[type[TlsSocket]] = TlsSocket

    def __init__(self, files: Mapping[str, str], is_server: bool) -> None:
        self.client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
        #: A server's own certificate, as its clients receive it.
        self.certificate = b""
        if not is_server:
            return
        self.server = _context(ssl.PROTOCOL_TLS_SERVER, files)
        self.server.num_tickets = 0  # sessions are never resumed
        if not files:
            _load_new_certificate(self.server)
        try:
            self.certificate = self._connect_to_self()
        except ssl.SSLError as error:
            if not files:
                raise
            raise UsageError(
                f"cannot use the TLS certificate {files['DSM_TLS_CERT']}: {reason_of(error)}. It must be "
                "valid by this host's clock, allow server and client authentication, and be signed by an "
                "authority in DSM_TLS_CA"
            ) from None

    def wrap(self, sock: socket.socket, is_server: bool = False) -> TlsSocket:
        """Take over the descriptor of a TCP socket, without starting the handshake."""
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        context = self.server if is_server else self.client
        context.sslsocket_class = self.socket_class
        return cast(TlsSocket, context.wrap_socket(sock, is_server, do_handshake_on_connect=False))

    def _connect_to_self(self) -> bytes:
        """Shake hands in memory, so that a bad certificate fails early and on its own host."""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        client, server = self.client.wrap_bio(down, up), self.server.wrap_bio(up, down, server_side=True)
        for end in (client, server) * 3:  # the third round trip is for a HelloRetryRequest
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        certificate = client.getpeercert(binary_form=True)
        assert certificate
        return certificate


def _context(protocol: int, files: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # nodes dial numeric addresses
    context.verify_mode = ssl.CERT_REQUIRED if files else ssl.CERT_NONE
    if files:
        _load_files(context, files)
    return context


def _load_new_certificate(context: ssl.SSLContext) -> None:
    """`ssl` reads keys only from files, so this uses one in memory."""
    from dsm.system.tls.certificates import make_certificate  # clients do not need `cryptography`

    with open(os.memfd_create("dsm-tls", os.MFD_CLOEXEC), "wb", buffering=0) as file:
        file.write(make_certificate())
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")


def _load_files(context: ssl.SSLContext, files: Mapping[str, str]) -> None:
    if "DSM_TLS_CERT" not in files:
        raise UsageError(f"{' and '.join(files)} cannot be used without a certificate. Set DSM_TLS_CERT")
    certificate = files["DSM_TLS_CERT"]
    key, authorities = files.get("DSM_TLS_KEY", certificate), files.get("DSM_TLS_CA", certificate)
    for name, path in files.items():
        if not os.path.isfile(path) or not os.access(path, os.R_OK):
            raise UsageError(
                f"{name}={path} is not a readable file. Set it to a PEM file on this host, or unset it"
            )

    def refuse_password() -> NoReturn:  # OpenSSL would ask on the terminal
        raise UsageError(
            f"cannot load the TLS key {key}: it is protected by a password. Make a private copy without one: "
            f"`openssl pkey -in {key} -out NEW`"
        )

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
    if os.stat(key).st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise UsageError(f"every user can access the TLS key {key}. Run `chmod o-rw {key}`")
