"""The handshake, in which both ends of a new connection prove that they know the secret.

This module is a state machine without I/O that handles all bytes before a connection's first message.
Nothing else is parsed before the handshake is complete.  Two protocols use it: `NodeHandshake` between the
nodes of a cluster, and `LeaseHandshake` between a client and a lease server::

    client → server   HELLO      a nonce
    server → client   CHALLENGE  a nonce
    client → server   PROOF      HMAC-SHA256(secret, client label ‖ HELLO ‖ CHALLENGE)
    server → client   WELCOME    HMAC-SHA256(secret, server label ‖ HELLO ‖ CHALLENGE)
    server → client   REFUSE     instead of CHALLENGE or WELCOME; then the server closes the connection

Every message has 40 bytes: ``magic 4s, version u8, type u8, reason u16, body 32s``.  Between nodes, HELLO and
CHALLENGE are followed by the sender's identity.  A lease server without a secret answers HELLO with WELCOME.

- The client authenticates first, so an attacker who connects gets no MAC from which to guess the secret.
- Labels bind a MAC to a role and a protocol, so a message reflected back to its sender proves nothing.
- Each connection uses fresh nonces, which both MACs cover, so replayed messages prove nothing.
- REFUSE is not authenticated.  It only improves the client's error message.

The handshake authenticates the two ends.  Only TLS (`dsm.system.tls`) protects the messages that follow.
"""

import hmac
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import ClassVar, Final, NamedTuple

from dsm.base.limits import MAX_NODES
from dsm.errors import AuthenticationError, DSMError, InternalError, LimitError, WireError

#: Version of all messages between nodes; increment it whenever their format or meaning changes.
VERSION: Final = 22

NONCE_BYTES: Final = 32
CLUSTER_BYTES: Final = 16
#: The cluster identity that a joining node sends, because it does not know the cluster yet.
NO_CLUSTER: Final = bytes(CLUSTER_BYTES)
#: The node number that a joining node sends, because it has none yet.
NO_NODE: Final = 0xFFFF
#: The first byte that a TLS client sends.
TLS_RECORD: Final = b"\x16"

#: magic, version, type, reason, body.
_MESSAGE = struct.Struct("<4sBBH32s")
#: Node, epoch, cluster.
_IDENTITY = struct.Struct("<HI16s")
_EMPTY: Final = bytes(32)
assert _MESSAGE.size == 40


class MessageType(IntEnum):
    """Types of handshake messages."""

    HELLO = 1
    CHALLENGE = 2
    PROOF = 3
    WELCOME = 4
    REFUSE = 5


class Reason(IntEnum):
    """Why a server refuses a client, as sent in REFUSE."""

    WRONG_SECRET = 1
    OTHER_VERSION = 2
    TOO_MANY_CONNECTIONS = 3
    OTHER_CLUSTER = 4
    IMPOSSIBLE_NODE = 5
    NODE_NOT_ADMITTED = 6
    TLS_REQUIRED = 7
    OTHER_USER = 8


class TlsRequiredError(AuthenticationError):
    """The server refuses a plain connection.  Unless TLS is off, the client connects again with TLS."""


#: The error that the client raises for each reason.
_REFUSALS: Final[dict[int, tuple[type[DSMError], str]]] = {
    Reason.WRONG_SECRET: (
        AuthenticationError,
        "the secrets differ. Give both sides the same DSM_SECRET or DSM_SECRET_FILE",
    ),
    Reason.OTHER_VERSION: (
        WireError,
        "it runs another version of dsm. Install the same version on both sides",
    ),
    Reason.TOO_MANY_CONNECTIONS: (
        LimitError,
        "it has reached its maximum number of connections. Close some, or try again later",
    ),
    Reason.OTHER_CLUSTER: (AuthenticationError, "it belongs to another cluster. Check the address"),
    Reason.IMPOSSIBLE_NODE: (
        AuthenticationError,
        "this node claimed an invalid number. Start this node again",
    ),
    Reason.NODE_NOT_ADMITTED: (
        AuthenticationError,
        "this node's number belongs to a live node, or to one that was declared dead. Start this node again "
        "to get another number",
    ),
    Reason.TLS_REQUIRED: (
        TlsRequiredError,
        "it requires TLS, but this side has turned it off. Give both sides the same DSM_TLS or --tls",
    ),
    Reason.OTHER_USER: (
        AuthenticationError,
        "it serves only the user who started it. Ask that user to start it with --secret-file, and to give "
        "you the secret",
    ),
}


def bound_secret(secret: bytes, certificate: bytes) -> bytes:
    """Return the secret for a handshake inside TLS, given the server's certificate (empty without TLS).

    If a third party decrypts and forwards the connection, the two ends see different certificates, so the
    handshake fails.
    """
    return hmac.digest(secret, b"dsm tls server\0" + certificate, "sha256") if certificate else secret


class _State(IntEnum):
    """What this end is waiting for."""

    HELLO = 1
    PROOF = 2
    CHALLENGE = 3
    WELCOME = 4
    NOTHING = 5


class _RefusedError(Exception):
    """Raised when this end rejects its peer; carries the error to raise locally and the reason to send."""

    def __init__(self, error: DSMError, reason: Reason) -> None:
        super().__init__(str(error))
        self.error = error
        self.reason = reason


class Handshake:
    """One end of a handshake.

    The client sends the bytes that `start` returns.  Then both ends pass the bytes that they receive to
    `feed`, and send the bytes that it returns, until `done` is true.

    Parameters
    ----------
    secret : bytes or None
        The shared secret, or None if there is none.
    nonce : bytes
        `NONCE_BYTES` random bytes, never used for another connection.
    identity : bytes
        Sent after HELLO or CHALLENGE.

    Attributes
    ----------
    done : bool
        True once the other end has proven that it knows the secret.
    leftover : bytes
        Bytes that followed the handshake, once `done` is true.
    refusal : bytes
        After `feed` has raised an error: the bytes that a server must send before it closes the connection.
        May be empty.
    """

    #: First bytes of every message.
    magic: ClassVar[bytes]
    version: ClassVar[int]
    client_label: ClassVar[bytes]
    server_label: ClassVar[bytes]
    #: Names of the protocol and of its server in error messages.
    protocol: ClassVar[str]
    server_name: ClassVar[str]
    identity_bytes: ClassVar[int] = 0

    def __init__(self, secret: bytes | None, nonce: bytes, identity: bytes = b"") -> None:
        if len(nonce) != NONCE_BYTES:
            raise InternalError(f"a nonce must be {NONCE_BYTES} bytes long, but this one has {len(nonce)}")
        self._secret = secret
        self._nonce = nonce
        self._identity = identity
        self._state = _State.HELLO
        self._received = b""
        #: HELLO and CHALLENGE, which both MACs cover.
        self._transcript = b""
        self._error: DSMError | None = None
        self.done = False
        self.leftover = b""
        self.refusal = b""

    def start(self) -> bytes:
        """Begin the handshake as the client, and return HELLO."""
        if self._state is not _State.HELLO or self._received:
            raise InternalError("start() must be called once, and before feed()")
        self._state = _State.CHALLENGE
        self._transcript = self._message(MessageType.HELLO, self._nonce) + self._identity
        return self._transcript

    def feed(self, data: bytes) -> bytes:
        """Process bytes from the other end, and return the bytes to send.

        Raises
        ------
        WireError
            The bytes do not belong to this handshake, or belong to another version of it.
        AuthenticationError
            The other end does not know the secret, or refuses this one.
        LimitError
            The server has too many connections.
        """
        if self._error is not None:
            raise self._error
        self._received += data
        out = b""
        try:
            while not self.done and (message := self._next_message()):
                out += self._handle(message)
        except _RefusedError as refused:
            self._error = refused.error
            if self._state in (_State.HELLO, _State.PROOF):
                self.refusal = self.refuse(refused.reason)
            raise refused.error from None
        except DSMError as error:
            self._error = error
            raise
        if self.done:
            self.leftover += self._received
            self._received = b""
        return out

    @classmethod
    def refuse(cls, reason: Reason) -> bytes:
        """Return REFUSE."""
        return _MESSAGE.pack(cls.magic, cls.version, MessageType.REFUSE, reason, _EMPTY)

    # -- messages ----------------------------------------------------------------------------------------

    def _next_message(self) -> bytes:
        """Return the next message, or empty bytes if it is incomplete.  Reject invalid input early."""
        data = self._received
        if self._state is _State.HELLO and data.startswith(TLS_RECORD):
            text = "the other side uses TLS, but this side does not. Give both sides the same DSM_TLS"
            raise _RefusedError(WireError(text), Reason.OTHER_VERSION)
        if data[:4] != self.magic[: len(data)]:
            raise WireError(
                f"the other side does not speak {self.protocol}: it sent {data[:4]!r}. Check the address"
            )
        if len(data) > 4 and data[4] != self.version:
            raise _RefusedError(
                WireError(
                    f"the other side speaks version {data[4]} of {self.protocol}, but this side speaks "
                    f"version {self.version}. Install the same version of dsm on both sides"
                ),
                Reason.OTHER_VERSION,
            )
        size = _MESSAGE.size
        if len(data) > 5:
            if (self._state, data[5]) not in _STEPS:
                raise WireError(
                    f"malformed handshake: the other side sent {_type_name(data[5])} instead of "
                    f"{self._state.name}. Check the address"
                )
            if data[5] in (MessageType.HELLO, MessageType.CHALLENGE):
                size += self.identity_bytes
        if len(data) < size:
            return b""
        self._received = data[size:]
        return data[:size]

    def _handle(self, message: bytes) -> bytes:
        _, _, kind, reason, _ = _MESSAGE.unpack_from(message)
        if reason and kind != MessageType.REFUSE:
            raise WireError(
                f"malformed handshake: {_type_name(kind)} has reason code {reason}, but only REFUSE may "
                "have one. Check the address"
            )
        return _STEPS[self._state, kind](self, message)

    def _message(self, kind: MessageType, body: bytes) -> bytes:
        return _MESSAGE.pack(self.magic, self.version, kind, 0, body)

    def _mac(self, kind: MessageType) -> bytes:
        """Return the PROOF or WELCOME that proves knowledge of the secret."""
        assert self._secret is not None
        label = self.client_label if kind == MessageType.PROOF else self.server_label
        return self._message(kind, hmac.digest(self._secret, label + self._transcript, "sha256"))

    # -- steps of the server -----------------------------------------------------------------------------

    def _answer_hello(self, hello: bytes) -> bytes:
        self._meet(hello[_MESSAGE.size :])
        if self._secret is None:
            self._finish()
            return self._message(MessageType.WELCOME, _EMPTY)
        challenge = self._message(MessageType.CHALLENGE, self._nonce) + self._identity
        self._transcript = hello + challenge
        self._state = _State.PROOF
        return challenge

    def _check_proof(self, proof: bytes) -> bytes:
        if not hmac.compare_digest(proof, self._mac(MessageType.PROOF)):
            raise _RefusedError(self._unproven(), Reason.WRONG_SECRET)
        self._admit()
        self._finish()
        return self._mac(MessageType.WELCOME)

    # -- steps of the client -----------------------------------------------------------------------------

    def _answer_challenge(self, challenge: bytes) -> bytes:
        if self._secret is None:
            raise AuthenticationError(
                f"{self.server_name} asks for its secret. Pass secret= (--secret-file on the command line), "
                "or set DSM_SECRET or DSM_SECRET_FILE"
            )
        if challenge[8:40] == self._nonce:
            raise AuthenticationError("the other side sent our own challenge back. Check the address")
        self._meet(challenge[_MESSAGE.size :])
        self._transcript += challenge
        self._state = _State.WELCOME
        return self._mac(MessageType.PROOF)

    def _accept_open_server(self, welcome: bytes) -> bytes:
        if self._secret is not None:
            raise AuthenticationError(
                f"{self.server_name} does not ask for a secret, so its identity cannot be verified. "
                "Start it with the secret, or pass secret=False to trust it"
            )
        self._finish()
        return b""

    def _check_welcome(self, welcome: bytes) -> bytes:
        if not hmac.compare_digest(welcome, self._mac(MessageType.WELCOME)):
            raise self._unproven()
        self._finish()
        return b""

    def _explain_refusal(self, refuse: bytes) -> bytes:
        reason = _MESSAGE.unpack(refuse)[3]
        error, text = _REFUSALS.get(
            reason,
            (
                AuthenticationError,
                f"unknown reason ({reason}). Install the same version of dsm on both sides",
            ),
        )
        raise error(f"{self.server_name} refused this connection: {text}")

    # -- rules of the protocol ---------------------------------------------------------------------------

    def _meet(self, identity: bytes) -> None:
        """Check the identity that the other end claims.  That end is not authenticated yet."""

    def _admit(self) -> None:
        """Run any further admission checks after a client has proven that it knows the secret."""

    def _finish(self) -> None:
        self.done = True
        self._state = _State.NOTHING

    def _unproven(self) -> AuthenticationError:
        return AuthenticationError(
            "the other side could not prove that it knows the secret. Give both sides the same DSM_SECRET or "
            "DSM_SECRET_FILE"
        )


def _type_name(kind: int) -> str:
    return MessageType(kind).name if kind in MessageType.__members__.values() else f"message {kind}"


#: How to handle each message, by what this end is waiting for.  Any other message ends the handshake.
_STEPS: Final[dict[tuple[int, int], Callable[[Handshake, bytes], bytes]]] = {
    (_State.HELLO, MessageType.HELLO): Handshake._answer_hello,
    (_State.PROOF, MessageType.PROOF): Handshake._check_proof,
    (_State.CHALLENGE, MessageType.CHALLENGE): Handshake._answer_challenge,
    (_State.CHALLENGE, MessageType.WELCOME): Handshake._accept_open_server,
    (_State.CHALLENGE, MessageType.REFUSE): Handshake._explain_refusal,
    (_State.WELCOME, MessageType.WELCOME): Handshake._check_welcome,
    (_State.WELCOME, MessageType.REFUSE): Handshake._explain_refusal,
}


class StoreHandshake(Handshake):
    """One end of a connection between a worker and the store; see `Handshake`."""

    magic = b"DSMD"
    version = VERSION
    client_label = b"dsm store: client\0"
    server_label = b"dsm store: server\0"
    protocol = "dsm's store protocol"
    server_name = "the store"


class StreamHandshake(StoreHandshake):
    """One end of a connection through which a worker reads a data object from another node."""

    magic = b"DSMO"
    client_label = b"dsm object stream: client\0"
    server_label = b"dsm object stream: server\0"
    protocol = "dsm's protocol for object streams"
    server_name = "the object's node"


class ChannelHandshake(StoreHandshake):
    """One end of a connection that two managers open for their workers' collective operations."""

    magic = b"DSMC"
    client_label = b"dsm channel: client\0"
    server_label = b"dsm channel: server\0"
    protocol = "dsm's protocol for channels"
    server_name = "the other rank's node"


class WatchdogHandshake(StoreHandshake):
    """One end of a connection between the watchdog threads of two managers."""

    magic = b"DSMW"
    client_label = b"dsm watchdog: client\0"
    server_label = b"dsm watchdog: server\0"
    protocol = "dsm's watchdog protocol"
    server_name = "the other node"


class Peer(NamedTuple):
    """Identity of the node at the other end."""

    #: The node's number, or `NO_NODE`.
    node: int
    #: Epoch of the cluster as that node knows it.
    epoch: int
    #: `CLUSTER_BYTES` bytes, or `NO_CLUSTER`.
    cluster: bytes


class NodeHandshake(Handshake):
    """One end of a connection between two nodes of a cluster; see `Handshake`.

    Parameters
    ----------
    secret, nonce
        See `Handshake`.  Pass the cluster's secret.
    node : int, default `NO_NODE`
        This node's number.
    epoch : int, default 0
        Epoch of the cluster as this node knows it.
    cluster : bytes, default `NO_CLUSTER`
        Identity of the cluster.  A server must pass it.
    admits
        For servers only.  Returns the reason why a client that knows the secret cannot have the number that
        it claims, or None.  Called after the proof, so that unauthenticated clients learn nothing about
        members.

    Attributes
    ----------
    peer : Peer or None
        Identity of the other end; None until `done`.
    """

    magic = b"DSMH"
    version = VERSION
    client_label = b"dsm handshake: client\0"
    server_label = b"dsm handshake: server\0"
    protocol = "dsm's node protocol"
    server_name = "the node at the other end"
    identity_bytes = _IDENTITY.size

    def __init__(
        self,
        secret: bytes,
        nonce: bytes,
        *,
        node: int = NO_NODE,
        epoch: int = 0,
        cluster: bytes = NO_CLUSTER,
        admits: Callable[[int], str | None] = lambda node: None,
    ) -> None:
        if not secret:
            raise InternalError("a handshake between nodes needs a secret; load_secret refuses empty ones")
        if len(cluster) != CLUSTER_BYTES:
            raise InternalError(f"a cluster's identity must have {CLUSTER_BYTES} bytes, not {len(cluster)}")
        super().__init__(secret, nonce, _IDENTITY.pack(node, epoch, cluster))
        self._node = node
        self._cluster = cluster
        self._admits = admits
        self._claimed: Peer | None = None
        self.peer: Peer | None = None

    def _meet(self, identity: bytes) -> None:
        peer = self._claimed = Peer(*_IDENTITY.unpack(identity))
        if (peer.cluster if self._state is _State.CHALLENGE else self._cluster) == NO_CLUSTER:
            raise WireError("the node that accepted the connection is not in a cluster. Check the address")
        if NO_CLUSTER not in (peer.cluster, self._cluster) and peer.cluster != self._cluster:
            raise _RefusedError(
                AuthenticationError(
                    f"the other side belongs to cluster {peer.cluster.hex()}, but this node belongs to "
                    f"{self._cluster.hex()}. Check the address, or stop the older cluster"
                ),
                Reason.OTHER_CLUSTER,
            )
        if peer.node != NO_NODE and (peer.node == self._node or peer.node >= MAX_NODES):
            why = "this node's own number" if peer.node == self._node else f"not below {MAX_NODES}"
            raise _RefusedError(
                AuthenticationError(
                    f"the other side claims to be node {peer.node}, which is {why}. Check the address"
                ),
                Reason.IMPOSSIBLE_NODE,
            )

    def _admit(self) -> None:
        assert self._claimed is not None
        objection = self._admits(self._claimed.node)
        if objection is not None:
            raise _RefusedError(AuthenticationError(objection), Reason.NODE_NOT_ADMITTED)

    def _finish(self) -> None:
        super()._finish()
        self.peer = self._claimed
