"""Cutting streams into messages: any split gives the same messages; garbage ends the stream."""

import random
import time
from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm.errors import InternalError, WireError
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.wire import header
from dsm.protocol.wire.companies import ChainKind
from dsm.protocol.wire.header import HEADER_BYTES, LENGTH_LIMITS, Family
from helpers.links import LinkRig

#: DSM_INLINE_BYTES, and a payload that bypasses the buffer.
INLINE, LONG = 65536, 100_000
NOISE = random.Random(0).randbytes(300_000)


def frame(family, kind, length=0):
    return header.pack(family, kind, 0, 0, 0, length, 1, 1, 0, 0, 0) + NOISE[:length]


def expected(*frames):
    return [(header.unpack(data), data[HEADER_BYTES:]) for data in frames]


GET, PAGES = frame(Family.COHERENCE, Kind.GET), frame(Family.COHERENCE, Kind.DATA, LONG)
kinds = st.sampled_from([(Family.COHERENCE, Kind.DATA), (Family.CHAIN, min(ChainKind))])
lengths = st.integers(0, 100) | st.sampled_from([4096, INLINE, INLINE + 1, len(NOISE)])
offsets = st.lists(st.integers(-2, HEADER_BYTES + 2) | st.integers(0, len(NOISE)), max_size=3)


@given(st.lists(st.tuples(kinds, lengths, offsets), max_size=8))
def test_any_split_of_the_stream_yields_the_same_messages(plan):
    frames = [frame(*kind, length) for kind, length, _ in plan]
    starts = accumulate(map(len, frames), initial=0)
    cuts = [start + offset for start, (_, _, each) in zip(starts, plan, strict=False) for offset in each]
    with LinkRig() as rig:
        rig.feed(b"".join(frames), cuts)
        rig.peer.close()
        rig.step()
    assert rig.messages == expected(*frames)
    assert rig.link.traffic.messages_in == len(frames)
    assert rig.lost == ["the peer closed the connection"]


def test_one_round_delivers_many_messages():
    with LinkRig() as rig:
        rig.peer.sendall(GET * 1000)
        rig.step()
    assert len(rig.messages) == 1000


@pytest.mark.parametrize("length", [10, LONG])
@pytest.mark.parametrize("keep", [1, HEADER_BYTES, -1])
def test_a_truncated_message_is_never_delivered(length, keep):
    with LinkRig() as rig:
        rig.feed(GET + frame(Family.COHERENCE, Kind.DATA, length)[:keep])
        rig.peer.close()
        rig.step()
    assert rig.messages == expected(GET)
    assert rig.lost == ["the peer closed the connection in the middle of a message"]


def test_a_link_delivers_valid_headers_and_names_the_flaw_of_others():
    headers = [GET[:at] + bytes([n]) + GET[at + 1 :] for at in range(16) for n in (0, 3, 16, 63, 64, 255)]
    for key, limit in LENGTH_LIMITS.items():
        for node, length in [(0, limit + 1), (0xFFFF, 0)]:
            headers.append(header.pack(key >> 8, key & 255, 0, node, 0, length, 0, 0, 0, 0, 0))
    for data in headers:
        with LinkRig() as rig:
            rig.feed(GET + data + GET)
        try:
            header.check(header.unpack(data))
        except WireError as error:
            assert (rig.messages, rig.lost) == (expected(GET), [str(error)])
        else:
            assert (rig.messages, rig.lost) == (expected(GET, data, GET), [])


def test_no_message_follows_one_that_closed_the_link():
    with LinkRig() as rig:
        rig.inbox.families[Family.SYNC] = lambda link, *_: link.close()
        rig.feed(frame(Family.SYNC, 32) + GET + PAGES[:100])
    assert rig.messages == [] and rig.frames is None


@pytest.mark.parametrize("stored", [0, 1000, LONG - 1])
@pytest.mark.parametrize("drop", [False, True])
def test_a_payload_can_be_redirected_while_it_arrives(stored, drop):
    scratch = bytearray(LONG)
    with LinkRig() as rig:
        rig.feed(PAGES[: HEADER_BYTES + stored])
        assert rig.link.missing == LONG - stored
        rig.link.sink(None if drop else memoryview(scratch))
        rig.feed(PAGES[HEADER_BYTES + stored :] + GET)
    assert rig.frames == NOISE[:stored] + bytes(LONG - stored)
    assert scratch == (bytes(LONG) if drop else bytes(stored) + NOISE[stored:LONG])
    assert rig.messages[1:] == expected(GET)


@pytest.mark.parametrize("is_writable", [True, False])
def test_a_payload_goes_to_the_file_of_its_sink_or_else_to_the_memory(tmp_path, is_writable):
    memory, path = bytearray(LONG), tmp_path / "frames"
    path.write_bytes(b"")
    with LinkRig() as rig, path.open("r+b" if is_writable else "rb") as file:
        rig.feed(PAGES[:HEADER_BYTES])
        rig.link.sink(memoryview(memory), file.fileno(), 4096)
        rig.feed(PAGES[HEADER_BYTES:] + GET)
    stored = (bytes(4096) + NOISE[:LONG], bytes(LONG)) if is_writable else (b"", NOISE[:LONG])
    assert (path.read_bytes(), memory) == stored
    assert rig.messages[1:] == expected(GET)


def test_a_redirected_payload_no_longer_goes_to_the_file(tmp_path):
    scratch, path = bytearray(LONG), tmp_path / "frames"
    with LinkRig() as rig, path.open("wb") as file:
        rig.feed(PAGES[:HEADER_BYTES])
        rig.link.sink(memoryview(bytearray(LONG)), file.fileno(), 0)
        rig.feed(PAGES[HEADER_BYTES : HEADER_BYTES + 1000])
        rig.link.sink(memoryview(scratch))
        rig.feed(PAGES[HEADER_BYTES + 1000 :])
    assert (path.read_bytes(), scratch) == (NOISE[:1000], bytes(1000) + NOISE[1000:LONG])


def test_redirecting_a_payload_that_has_just_been_completed_loses_nothing():
    """Another link's message may do this between the wait and the delivery."""
    with LinkRig() as rig:
        rig.feed(PAGES[:-1])
        rig.peer.sendall(PAGES[-1:] + GET + PAGES[:100])
        _, [(_, news)] = rig.control_block.wait(rig.loop.fileno(), 0, 0)
        assert rig.link.missing == 0
        rig.link.sink(None)
        rig.link._ready(news)
        rig.feed(PAGES[100:])
    assert rig.messages == expected(PAGES, GET, PAGES)


def test_a_sink_must_fit_its_payload():
    with LinkRig() as rig:
        rig.feed(PAGES[:100])
        with pytest.raises(InternalError, match=f"given 7 bytes for a payload of {LONG}"):
            rig.link.sink(memoryview(bytearray(7)))


@pytest.mark.parametrize("cut", [0, 10, 50, 60, 120])
def test_bytes_left_over_from_the_handshake_come_first(cut):
    frames = [frame(Family.SYNC, 32, length) for length in (5, 6, 7)]
    data = b"".join(frames)
    with LinkRig(leftover=data[:cut]) as rig:
        rig.peer.sendall(data[cut:])
        first = rig.link.wait_message(time.monotonic() + 60)
        rig.link.read()
        rig.step()
    assert [first, *rig.messages] == expected(*frames)


def test_dispatching_posted_calls_leaves_the_links_alone():
    with LinkRig() as rig:
        rig.peer.sendall(GET)
        rig.loop.dispatch_posted()
        rig.step()
    assert rig.messages == expected(GET)
