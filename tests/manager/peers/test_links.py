"""Links to other nodes: peers that do not read, that have not joined, and that leave."""

from __future__ import annotations

import mmap
import select

import pytest

from dsm.base.limits import MAX_UNREAD_BYTES
from dsm.protocol.wire.calls import SyncKind
from dsm.protocol.wire.header import Family, pack
from dsm.protocol.wire.membership import MetaKind
from helpers.links import LinkRig


@pytest.fixture
def unread():
    """A link to a peer that never reads, with its rig, the reasons of lost links, and the peer's socket."""
    with LinkRig(tcp=True, node=-1) as rig:
        yield rig, rig.link, rig.lost, rig.peer


def test_a_link_is_closed_when_unread_messages_need_too_much_memory(unread):
    rig, link, lost, _ = unread
    for _ in range(2 * MAX_UNREAD_BYTES // (1 << 20)):
        link.send(bytes(48), bytes(1 << 20))
        link.flush()
        rig.step()
        if lost:
            break
    assert len(lost) == 1 and f"more than {MAX_UNREAD_BYTES} bytes" in lost[0]
    assert link.closed and not link.sending


def test_the_memory_of_headers_counts(unread):
    rig, link, lost, _ = unread
    sent = 0
    while not lost:
        link.send(bytes(48))
        sent += 1
        if sent % 1000 == 0:
            link.flush()
            rig.step()
        assert sent < 2_000_000
    assert sent > 150_000, "all threads of a cluster together wait for fewer messages"


def test_the_memory_of_frames_does_not_count(unread):
    rig, link, lost, peer = unread
    frames = memoryview(bytearray(1 << 20))
    for _ in range(4 * MAX_UNREAD_BYTES // len(frames)):
        link.send(bytes(48), frames)
        link.flush()
        rig.step()
    assert not lost and link.sending
    peer.setblocking(False)
    while link.sending:  # the peer reads again
        try:
            peer.recv(1 << 20)
        except BlockingIOError:
            rig.step()
    assert link.unread == 0


@pytest.mark.parametrize("family", [Family.COHERENCE, Family.SYNC])
def test_a_node_that_has_not_joined_may_send_metadata_only(unread, family):
    rig, _, lost, peer = unread
    peer.sendall(pack(family, 1 if family == Family.COHERENCE else SyncKind.REPLY, 0, 0, 1, 0, 1, 1, 1, 0, 0))
    assert rig.loop.run_until(lambda: lost, 60)
    assert lost == ["a node that has not joined sent pages or calls"]


@pytest.mark.parametrize("queued", [False, True])
def test_messages_that_a_peer_sent_before_it_closed_are_handled(unread, queued):
    """For example, a node leaves while this one is sending pages to it.  It counts as gone, not as dead."""
    rig, link, lost, peer = unread
    heard = []
    link._inbox.families[Family.METADATA] = lambda link, fields, payload: heard.append(fields[3])
    link.send(bytes(48))
    link.flush()
    while queued and not link.sending:
        link.send(bytes(48), bytes(1 << 20))
        link.flush()
    peer.sendall(pack(Family.METADATA, MetaKind.LEAVE, 0, 0, 1, 0, 0, 0, 0, 0, 0))
    peer.close()  # with bytes that it has not read: the connection is reset
    reset = select.poll()
    reset.register(link.sock, 0)
    assert reset.poll()
    link.send(bytes(48))
    link.flush()
    assert rig.loop.run_until(lambda: lost, 60)
    assert heard == [MetaKind.LEAVE] and len(lost) == 1


@pytest.mark.parametrize("start", [0, (1 << 20) - 1], ids=["whole payloads", "their ends"])
def test_the_peer_sees_no_write_that_follows_the_copying_of_the_queue(unread, start):
    rig, link, _, peer = unread
    frames = bytearray(1 << 20)
    left = 0
    while not link.sending:
        link.send(bytes(48), memoryview(frames))
        link.flush()
        left += 48 + len(frames)
    link.copy_queued(memoryview(frames)[start:])
    frames[-1] = 1
    peer.settimeout(60)
    while left:
        rig.step()
        data = peer.recv(1 << 20)
        assert 1 not in data
        left -= len(data)
    assert link.unread == 0


def test_frames_can_be_unmapped_once_they_are_sent(unread):
    rig, link, _, _ = unread
    with mmap.mmap(-1, 4096) as frames:
        link.send(bytes(48), memoryview(frames))
        assert link.sending
        rig.step()
        assert not link.sending
