"""Lets a node's C code continue its TLS connections after their handshakes (``dsm/_native/manager/tls.c``).

The `ssl` module does not reveal OpenSSL's session of a socket.  But OpenSSL reports each new session to a
callback, so this module takes the newest one directly after each call that creates one.
"""

import _ssl
import functools
import os
import socket
from typing import Any, cast

from dsm._native import ffi, lib
from dsm.system.tls.connection import TlsSocket
from dsm.system.tls.identity import TlsIdentity

#: AES-GCM is safe for 2 ** 24.5 records with one key (RFC 8446, section 5.5).
RECORDS_PER_KEY = 2**23


@functools.cache
def load_openssl() -> bool:
    """Return whether C can call the OpenSSL of this Python.  A statically linked one hides its functions."""
    path = getattr(_ssl, "__file__", None)
    return bool(lib.dsm_tls_load(os.fsencode(path) if path else ffi.NULL))


class NodeSocket(TlsSocket):
    """A TLS socket that knows its session."""

    openssl_pointer = ffi.NULL

    def connect_ex(self, address: Any) -> int:
        code = super().connect_ex(address)
        self.openssl_pointer = lib.dsm_tls_take_session()
        return code

    def open_native(self) -> Any:
        """Return a `struct dsm_tls` that does all further writing, or None."""
        tls = lib.dsm_tls_new(self.openssl_pointer, self.fileno(), RECORDS_PER_KEY)
        if not tls:
            return None
        self._close_pair()
        return ffi.gc(tls, lib.dsm_tls_free)


class NodeIdentity(TlsIdentity):
    """The identity of a manager."""

    socket_class = NodeSocket

    def wrap(self, sock: socket.socket, is_server: bool = False) -> TlsSocket:
        """Like `TlsIdentity.wrap`.  A socket that is not connected gets its session in `connect_ex`."""
        load_openssl()
        lib.dsm_tls_take_session()  # discard a session that other code has created
        wrapped = cast(NodeSocket, super().wrap(sock, is_server))
        wrapped.openssl_pointer = lib.dsm_tls_take_session()
        return wrapped
