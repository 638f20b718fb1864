"""Links to other nodes: peers that do not read, that have not joined, and that leave."""

from __future__ import annotations

import select
import socket

import pytest

from dsm.limits import MAX_UNREAD_BYTES
from dsm.manager.link import Inbox, Link
from dsm.wire.calls import SyncKind
from dsm.wire.header import Family, pack
from dsm.wire.membership import MetaKind
from helpers.waiting import wait_until


class Loop:
    """A loop that records callbacks."""

    def __init__(self):
        self.unflushed, self.deferred, self.later = [], [], []

    def watch(self, *_):
        pass

    unwatch = modify = watch

    def call_later(self, seconds, callback):
        self.later.append((seconds, callback))

    def run_later(self):
        later, self.later = self.later, []
        for _, callback in later:
            callback()


@pytest.fixture
def unread():
    """A link to a peer that never reads, with its loop, the reasons of lost links, and the peer's socket."""
    listener = socket.create_server(("127.0.0.1", 0))
    sock = socket.create_connection(listener.getsockname())
    peer, _ = listener.accept()
    loop, lost = Loop(), []
    inbox = Inbox()
    inbox.lost = lambda link, reason: lost.append(reason)
    link = Link(loop, sock, inbox)
    yield loop, link, lost, peer
    link.close()
    peer.close()
    listener.close()


def test_a_link_is_closed_when_unread_messages_need_too_much_memory(unread):
    loop, link, lost, _ = unread
    for _ in range(2 * MAX_UNREAD_BYTES // (1 << 20)):
        link.send(bytes(48), bytes(1 << 20))
        link.flush()
        loop.run_later()
        if lost:
            break
    assert len(lost) == 1 and f"more than {MAX_UNREAD_BYTES} bytes" in lost[0]
    assert link.closed and not link.sending


def test_the_memory_of_headers_counts(unread):
    loop, link, lost, _ = unread
    sent = 0
    while not lost:
        link.send(bytes(48))
        sent += 1
        if sent % 1000 == 0:
            link.flush()
            loop.run_later()
        assert sent < 2_000_000
    assert sent > 150_000, "all threads of a cluster together wait for fewer messages"


def test_the_memory_of_frames_does_not_count(unread):
    loop, link, lost, peer = unread
    frames = memoryview(bytearray(1 << 20))
    for _ in range(4 * MAX_UNREAD_BYTES // len(frames)):
        link.send(bytes(48), frames)
        link.flush()
        loop.run_later()
    assert not lost and link.sending
    peer.setblocking(False)
    while link.sending:  # the peer reads again
        try:
            peer.recv(1 << 20)
        except BlockingIOError:
            link._drain()
    assert link._unread == 0


@pytest.mark.parametrize("family", [Family.COHERENCE, Family.SYNC])
def test_a_node_that_has_not_joined_may_send_metadata_only(unread, family):
    _, link, lost, peer = unread
    peer.sendall(pack(family, 1 if family == Family.COHERENCE else SyncKind.REPLY, 0, 0, 1, 0, 1, 1, 1, 0, 0))
    wait_until(lambda: link._receive() or lost)
    assert lost == ["a node that has not joined sent pages or calls"]


@pytest.mark.parametrize("queued", [False, True])
def test_messages_that_a_peer_sent_before_it_closed_are_handled(unread, queued):
    """For example, a node leaves while this one is sending pages to it.  It counts as gone, not as dead."""
    loop, link, lost, peer = unread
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
    if queued:
        link._ready(select.EPOLLIN | select.EPOLLOUT | select.EPOLLERR | select.EPOLLHUP)
    else:
        link.send(bytes(48))
        link.flush()
        loop.run_later()
    assert heard == [MetaKind.LEAVE] and len(lost) == 1


def test_the_peer_sees_no_write_that_follows_the_copying_of_the_queue(unread):
    _, link, _, peer = unread
    frames = bytearray(1 << 20)
    left = 0
    while not link.sending:
        link.send(bytes(48), memoryview(frames))
        link.flush()
        left += 48 + len(frames)
    link.copy_queued(frames)
    frames[-1] = 1
    peer.settimeout(60)
    while left:
        link._drain()
        data = peer.recv(1 << 20)
        assert 1 not in data
        left -= len(data)
    assert link.unread == 0


def test_a_deferred_message_is_not_overtaken(unread):
    _, link, _, peer = unread
    link.send_later(b"old epoch,")
    link.send(b"new epoch")
    link.flush()
    assert peer.recv(19, socket.MSG_WAITALL) == b"old epoch,new epoch"
