"""Damages the bytes on a connection: headers, TLS records, and the reports of a watchdog."""

from __future__ import annotations

import contextlib
import socket
import ssl
import tempfile
from pathlib import Path
from random import Random

from dsm._native import lib
from dsm.protocol.wire.header import LENGTH_LIMITS, check, pack
from dsm.system.tls.native import load_openssl
from helpers.links import LinkRig
from helpers.tls import Authority
from sanitizers.damage import damaged_bytes, number

#: Around the sizes of a TLS record, of DSM_INLINE_BYTES and of a link's buffer.
_LENGTHS = (0, 0, 0, 1, 100, 16336, 16385, 65535, 65536, 65537, 262096, 262145)
_CONNECTIONS = 25


def _message(random, may_exceed):
    key, limit = random.choice(list(LENGTH_LIMITS.items()))
    length = random.choice(_LENGTHS)
    claimed = number(random, limit, 32) if may_exceed and random.random() < 0.1 else min(length, limit)
    return pack(key >> 8, key & 0xFF, 0, 1, 1, claimed, 0, 0, 0, 0, 0) + random.randbytes(min(length, limit))


def _feed(random, rig, data):
    """Send bytes in pieces, and end the connection."""
    rig.peer.setblocking(False)
    while data and not rig.link.closed:
        with contextlib.suppress(BlockingIOError, BrokenPipeError):
            data = data[rig.peer.send(data[: random.choice((1, 47, 49, 5000, 200_000))]) :]
        rig.step()
    rig.peer.shutdown(socket.SHUT_WR)
    while not rig.link.closed:
        rig.step()
    for fields, payload in rig.messages:
        check(fields)
        assert len(payload) == fields[7]


def _with_damage(random, parts):
    return b"".join(damaged_bytes(random, it) if random.random() < 0.1 else it for it in parts)


def plain(random):
    for _ in range(_CONNECTIONS):
        with LinkRig() as rig:
            _feed(random, rig, _with_damage(random, [_message(random, True) for _ in range(8)]))


def _contexts():
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with tempfile.TemporaryDirectory() as folder:
        files = Authority(Path(folder)).issue()
        server.load_cert_chain(files["DSM_TLS_CERT"], files["DSM_TLS_KEY"])
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    return server, client


@contextlib.contextmanager
def _encrypted(rig, server, client):
    """Give the rig's link a TLS session, and yield a function with which its peer encrypts."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    peer = client.wrap_bio(incoming, outgoing)
    with server.wrap_socket(rig.link.sock.dup(), True, do_handshake_on_connect=False) as own:
        session = lib.dsm_tls_take_session()
        own.setblocking(False)
        for _ in range(2):
            with contextlib.suppress(ssl.SSLWantReadError):
                peer.do_handshake()
            rig.peer.sendall(outgoing.read())
            with contextlib.suppress(ssl.SSLWantReadError):
                own.do_handshake()
            incoming.write(rig.peer.recv(1 << 16))
        tls = rig.link._c.tls = lib.dsm_tls_new(session, own.fileno(), 2)
        assert tls
        yield lambda data: peer.write(data) and outgoing.read()
        lib.dsm_tls_free(tls)


def tls(random):
    """A link delivers only what the peer has sent, whatever happens to the records."""
    if not load_openssl():  # links then use Python's `ssl`
        return
    contexts = _contexts()
    for _ in range(_CONNECTIONS):
        with LinkRig() as rig, _encrypted(rig, *contexts) as encrypt:
            sent = [_message(random, False) for _ in range(8)]
            for message in sent:
                rig.link.send(message[:48], message[48:])
            _feed(random, rig, _with_damage(random, list(map(encrypt, sent))))
            assert [payload for _, payload in rig.messages] == [it[48:] for it in sent[: len(rig.messages)]]


def _start_sleeping_watchdog():
    """Wait for the thread's first round, which would count a silent period for any peer that it finds."""
    own, peer = socket.socketpair()
    with peer:
        assert lib.dsm_watchdog_connect(0, own.detach()) == 0
        assert lib.dsm_watchdog_start(10**12) == 0
        assert peer.recv(1)


def watchdog(random):
    """Connecting makes the watchdog read at once, so its thread can sleep."""
    _start_sleeping_watchdog()
    for _ in range(_CONNECTIONS):
        own, peer = socket.socketpair()
        node, reports = (
            random.choice((0, 63, number(random, 64, 32))),
            random.randbytes(random.choice(_LENGTHS[:7])),
        )
        with own, peer:
            peer.sendall(reports)
            if random.random() < 0.3:
                peer.close()
            if lib.dsm_watchdog_connect(node, own.fileno()) == 0:
                own.detach()
                assert lib.dsm_watchdog_silence(node) == (0 if reports else -1)
            lib.dsm_watchdog_take_busy(node), lib.dsm_watchdog_is_connected(node)


def run(seed):
    for target in (plain, tls, watchdog):
        target(Random(seed))
