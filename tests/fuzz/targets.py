"""One function for each entry point of untrusted data, for hypothesis and for `make fuzz`.

Each function passes arbitrary bytes to an entry point.  It returns if they were handled or rejected as
documented, and raises an exception otherwise.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from random import Random

import msgspec

from dsm.base.limits import MAX_METADATA_BYTES
from dsm.base.types import ArrayLayout, RegionInfo, RegionOptions, SyncObject
from dsm.errors import AuthenticationError, LimitError, Status, WireError
from dsm.manager.peers import validation
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.wire import control
from dsm.protocol.wire import header as headers
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.handshake import NO_CLUSTER, NO_NODE, NodeHandshake
from dsm.protocol.wire.header import HEADER_BYTES, LENGTH_LIMITS, Family
from dsm.server.loop_calls import now_ms
from dsm.server.service import Service
from dsm.services.protocol.wire import lease_service
from dsm.services.protocol.wire.lease_service import LeaseHandshake
from fuzz.store import store_frames, store_requests, valid_frames
from fuzz.updates import updates, valid_messages
from helpers.lease_servers import request_header
from helpers.lease_tables import check_table
from helpers.links import LinkRig

SECRET = b"a secret that the fuzzer does not know"
CLUSTER = bytes(range(1, 17))
#: Id, write key and read key of a lease.
LEASE = bytes(range(16)), bytes(range(16, 32)), bytes(range(32, 48))


def header(data: bytes) -> None:
    """Any 48 bytes are either a header within the limits, or rejected."""
    if len(data) < HEADER_BYTES:
        return
    fields = headers.unpack(data, 0)
    try:
        headers.check(fields)
    except WireError as error:
        assert str(error)
        return
    assert fields[7] <= LENGTH_LIMITS[fields[2] << 8 | fields[3]] <= MAX_METADATA_BYTES
    if fields[2] == Family.COHERENCE:
        again = headers.pack_coherence(headers.unpack_coherence(fields), fields[6], fields[7])
        assert again[:28] == data[:28] and again[32:40] == data[32:40]


def framing(data: bytes) -> None:
    """A stream cut into any parts gives valid messages, and then perhaps closes the link."""
    if not data:
        return
    with LinkRig() as rig:
        rig.feed(data[1:], range(0, len(data), 1 + data[0]))
    for fields, payload in rig.messages:
        headers.check(fields)
        assert len(payload) == fields[7]
    assert len(rig.lost) <= 1


def stranger(data: bytes) -> None:
    """A peer that does not know the secret can authenticate to neither side."""
    client = NodeHandshake(SECRET, b"c" * 32)
    client.start()
    for engine in (client, NodeHandshake(SECRET, b"s" * 32, node=0, cluster=CLUSTER)):
        try:
            for low in range(0, len(data), 50):
                engine.feed(data[low : low + 50])
                assert len(engine._received) < 100
        except (AuthenticationError, LimitError, WireError) as error:
            assert str(error) and len(engine.refusal) in (0, 40)
        assert not engine.done and engine.peer is None


def middleman(data: bytes) -> None:
    """Both sides know the secret, and an attacker between them changes bytes.

    Each three bytes of `data` are one of the four messages, a position in it, and a number to add to that
    byte.
    """
    changes: dict[int, list[tuple[int, int]]] = {}
    for which, place, amount in struct.iter_unpack("3B", data[: len(data) // 3 * 3]):
        changes.setdefault(which % 4, []).append((place, amount))
    client = NodeHandshake(SECRET, b"c" * 32, node=3, epoch=2, cluster=CLUSTER)
    server = NodeHandshake(SECRET, b"s" * 32, node=0, epoch=2, cluster=CLUSTER, admits=lambda node: None)
    changed = False

    def through(number: int, message: bytes) -> bytes:
        nonlocal changed
        after = bytearray(message)
        for place, amount in changes.get(number, ()):
            after[place % len(after)] = (after[place % len(after)] + amount) & 0xFF
        changed |= bytes(after) != message
        return bytes(after)

    try:
        hello = through(0, client.start())
        proof = through(2, client.feed(through(1, server.feed(hello))))
        welcome = server.feed(proof)
        assert not changed, "the server believes what was changed on its way"
        client.feed(through(3, welcome))
        assert not changed, "the client believes what was changed on its way"
        assert client.done and server.done
    except (AuthenticationError, LimitError, WireError) as error:
        assert str(error) and changed
        assert not (client.done and server.done)


def local(data: bytes) -> None:
    """Requests and answers on the local socket."""
    for decode in (control.decode_call, control.decode_answer):
        try:
            found = decode(data)
        except msgspec.MsgspecError as error:
            assert str(error)
        else:
            assert decode(control.encode(found)) == found
    number = control.number_of(data)
    assert number is None or isinstance(number, int)


def metadata(data: bytes) -> None:
    """Payloads of metadata messages; the first byte is the kind."""
    if not data:
        return
    kind, payload = data[0], memoryview(data)[1:]
    try:
        body = meta.decode(kind, payload)
        validation.from_coordinator(body, 1)
        if isinstance(body, meta.WorkerQuestion):
            validation.question(body)
    except (msgspec.MsgspecError, WireError) as error:
        assert str(error)
        return
    if body is not None:
        assert meta.decode(kind, memoryview(meta.encode(body))) == body


def lease_stranger(data: bytes) -> None:
    """A peer that does not know the secret can authenticate neither to a lease server nor to its client."""
    client = LeaseHandshake(SECRET, b"c" * 32)
    client.start()
    for engine in (client, LeaseHandshake(SECRET, b"s" * 32)):
        try:
            for low in range(0, len(data), 50):
                engine.feed(data[low : low + 50])
                assert len(engine._received) < 100
        except (AuthenticationError, LimitError, WireError) as error:
            assert str(error) and len(engine.refusal) in (0, 40)
        assert not engine.done


class _Memory:
    """The memory of a lease server, without a node."""

    address = 1 << 21
    nbytes = 1 << 16

    def __init__(self) -> None:
        self.view = memoryview(bytearray(self.nbytes))

    @property
    def lost(self) -> bool:
        """Whether an error is being handled, which would close a real connection, and is raised here."""
        return sys.exc_info()[0] is not None

    def zero(self, offset: int, nbytes: int, give_back: bool) -> None:
        self.view[offset : offset + nbytes] = bytes(nbytes)


def lease_client(data: bytes) -> None:
    """A client sends anything to a lease server, in pieces: it gets valid replies, and leases stay intact.

    It has the keys of one lease of 1000 bytes (`LEASE`), but not those of the lease beside it.
    """
    if not data:
        return
    step, stream = 1 + data[0] * 8, data[1:]
    service = Service([], _Memory(), None)
    mine, theirs = socket.socketpair()
    try:
        now = now_ms()
        lease = service.leases.lease(now, 1000, 10**9, *LEASE)
        other = service.leases.lease(now, 1000, 10**9, *(bytes(reversed(each)) for each in LEASE))
        start = other.address - service.memory.address
        service.memory.view[start : start + 1000] = b"o" * 1000
        mine.setblocking(False)
        theirs.setblocking(False)
        connection = service.begin(theirs, "fuzzer")
        connection._handshake = None
        heard = b""
        for low in range(0, len(stream), step):
            mine.send(stream[low : low + step])
            for _ in range(2):  # rounds of the loop: the second is for turns that the first put off
                service._loop.call_later(0, service._loop.stop)
                service._loop.run()
            heard += _drain(mine)
            if connection.closed:
                break
        _check_replies(heard + _drain(mine))
        check_table(service.leases.table)
        service.leases.pool.check()
        assert lease.high <= lease.nbytes and not other.high
        assert bytes(service.memory.view[start : start + 1000]) == b"o" * 1000
    finally:
        mine.close()
        service.close()


def _drain(sock: socket.socket) -> bytes:
    heard = b""
    with contextlib.suppress(BlockingIOError, ConnectionResetError):
        while part := sock.recv(1 << 16):
            heard += part
    return heard


def _check_replies(heard: bytes) -> None:
    while heard:
        _, status, zero, _, payload, a, b = lease_service.REPLY.unpack_from(heard)
        body = heard[lease_service.REPLY_BYTES : lease_service.REPLY_BYTES + payload]
        assert len(body) == payload and not zero
        if status:
            assert (a, b) == (0, 0) and body.decode()
            assert Status(status) != Status.INTERNAL
        heard = heard[lease_service.REPLY_BYTES + payload :]


TARGETS: list[Callable[[bytes], None]] = [
    header, framing, stranger, middleman, local, metadata, lease_stranger, lease_client, store_frames,
    store_requests, updates,
]  # fmt: skip


def one(data: bytes) -> None:
    """Choose the target by the first byte."""
    if data:
        TARGETS[data[0] % len(TARGETS)](data[1:])


def seeds() -> Iterator[bytes]:
    """Yield valid messages of every kind, from which the fuzzer starts."""
    options = RegionOptions(8192, "x", fill=b"\1", layout=ArrayLayout((4, 4), '"<f8"'))
    region = RegionInfo(1, options, 0x5800_0020_0000, (0, 1))
    bodies: dict[int, object] = {
        1: meta.Join("127.0.0.1:7000"),
        2: meta.Welcome(1, 2, "00" * 16, 4, [meta.Member(0, "a:1")], [region]),
        4: meta.Members(3, [0, 1], 2),
        5: meta.WorkerQuestion(3, control.CreateRegion(options)),
        6: meta.CoordinatorAnswer(control.RegionList([region])),
        7: region,
        9: SyncObject(1, "lock", "l", 1, 0),
        13: meta.Ranks({3: 1}),
        22: meta.PageTableQuestion(1, 0, 5),
        23: meta.PageTablePart(bytes(26)),
    }
    yield from (b"\5" + bytes([kind]) + meta.encode(body) for kind, body in bodies.items())
    for body in (
        control.Attach(1, 2),
        control.OpenRegion("x"),
        control.OpenSync("atomic", "a", 3),
        control.GetPages("x", 0, 5, (0, 1)),
    ):
        yield b"\4" + control.encode(control.Call(1, body))
    for answer in (control.Opened(region, True), control.Failed(3, "why"), control.NodeList([0, 1])):
        yield b"\4" + control.encode(control.Answer(1, answer))
    stream = b""
    for family, kind, payload in (
        (1, Kind.GET, b""), (1, Kind.DATA, bytes(64)), (2, 32, b""), (3, 5, bytes(300)), (3, 11, b""),
    ):  # fmt: skip
        packed = headers.pack(family, kind, 0, 1, 2, len(payload), 1, 1, 1, 0, 0) + payload
        stream += packed
        yield b"\0" + packed
    yield b"\1" + bytes([16]) + stream
    client = NodeHandshake(SECRET, b"d" * 32, node=NO_NODE, cluster=NO_CLUSTER)
    server = NodeHandshake(SECRET, b"t" * 32, node=0, cluster=CLUSTER)
    hello = client.start()
    challenge = server.feed(hello)
    proof = client.feed(challenge)
    yield b"\2" + hello + proof
    yield b"\2" + challenge + server.feed(proof)
    lease_engine, lease_server = (
        LeaseHandshake(SECRET, b"d" * 32),
        LeaseHandshake(SECRET, b"t" * 32),
    )
    hello = lease_engine.start()
    challenge = lease_server.feed(hello)
    proof = lease_engine.feed(challenge)
    yield b"\6" + hello + proof
    yield b"\6" + challenge + lease_server.feed(proof)
    writer, reader = LEASE[0] + LEASE[1], LEASE[0] + LEASE[2]
    stream = b""
    for op, token, offset, count, payload in (
        (1, bytes(32), 60_000, 100, b""), (2, writer, 5, 10, b""), (3, writer, 990, 10, bytes(10)),
        (2, reader, 0, lease_service.TO_THE_END, b""), (3, reader, 0, 3, b"abc"), (4, writer, 10**6, 0, b""),
        (6, reader, 0, 0, b""), (7, bytes(32), 0, 10, b""), (8, bytes(32), 0, 0, b""),
        (9, bytes(32), 0, 0, b""), (5, writer, 0, 0, b""),
    ):  # fmt: skip
        packed = (
            request_header(op, 7, payload=len(payload), offset=offset, count=count, token=token) + payload
        )
        stream += packed
        yield b"\7\x20" + packed
    yield b"\7\x07" + stream
    yield from (b"\x08\x20" + each for each in valid_frames())
    yield from (bytes([8, step]) + b"".join(valid_frames()) for step in (0, 1))
    yield from (b"\x09" + Random(seed).randbytes(1000) for seed in range(10))
    yield from (b"\x0a" + b"".join(valid_messages()[first:]) for first in range(len(valid_messages())))
    yield b"\3"
    yield b"\3" + bytes([0, 5, 1, 2, 7, 9])
