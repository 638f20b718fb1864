"""A TLS socket on which the code for plain sockets can perform dsm's own handshakes."""

import errno
import socket
import ssl
from collections.abc import Generator
from typing import Any

from dsm.errors import AuthenticationError
from dsm.system.loop import IN, OUT, Loop
from dsm.system.tls.bridge import HANG_UPS, WOULD_BLOCK, TlsBridge


class TlsSocket(ssl.SSLSocket):
    """`send`, `recv` and `shake_hands` raise the errors that `_translate` returns."""

    _pair: tuple[socket.socket, ...] = ()

    def shake_hands(self) -> Generator[int]:
        """Perform the TLS handshake.  A non-blocking socket yields the events for which it waits."""
        while True:
            try:
                self.do_handshake()
                break
            except ssl.SSLWantReadError:
                yield IN
            except ssl.SSLWantWriteError:
                yield OUT
            except ssl.SSLError as error:
                raise _translate(error) from None
        self._pair = socket.socketpair()  # now, while the caller can still handle a lack of descriptors

    @property
    def peer_certificate(self) -> bytes:
        """The certificate of the other side, which has proven that it has the key."""
        certificate = self.getpeercert(binary_form=True)
        assert certificate
        return certificate

    def bridge(self, loop: Loop) -> tuple[socket.socket, TlsBridge]:
        """Return a non-blocking socket for the plain bytes, and the bridge that now owns this one."""
        (plain, inner), self._pair = self._pair, ()
        for sock in (plain, inner, self):
            sock.setblocking(False)
        return plain, TlsBridge(loop, self, inner)

    def send(self, data: Any, flags: int = 0) -> int:
        try:
            return super().send(data, flags)
        except ssl.SSLError as error:
            raise _translate(error) from None

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        try:
            return super().recv(buflen, flags)
        except ssl.SSLError as error:
            raise _translate(error) from None

    def shutdown(self, how: int) -> None:
        socket.socket.shutdown(self, how)  # the inherited method would also turn encryption off

    def close(self) -> None:
        self._close_pair()
        super().close()

    def _close_pair(self) -> None:
        for sock in self._pair:
            sock.close()


def _translate(error: ssl.SSLError) -> Exception:
    """Return the error that a plain socket would raise, or else an `AuthenticationError` with advice."""
    if isinstance(error, WOULD_BLOCK):
        return BlockingIOError()
    if isinstance(error, HANG_UPS):
        return ConnectionResetError(errno.ECONNRESET, "it closed the connection")
    reason = reason_of(error)
    if reason in ("wrong version number", "record layer failure"):
        return AuthenticationError(
            "this side uses TLS, but the other side does not. Give both sides the same DSM_TLS or --tls"
        )
    if isinstance(error, ssl.SSLCertVerificationError):
        what = "cannot trust the other side's TLS certificate"
    else:
        what = "the other side rejected this TLS connection" if "alert" in reason else "TLS failed"
    return AuthenticationError(
        f"{what}: {reason}. Check DSM_TLS_CERT, DSM_TLS_CA and the clock on both sides"
    )


def reason_of(error: OSError) -> str:
    """Return OpenSSL's reason for an error, without its source location."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError):
        return (getattr(error, "reason", None) or "missing or malformed data").replace("_", " ").lower()
    return str(error.strerror)
