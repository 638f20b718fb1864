"""Installs replication and failure detection on this node's links."""

import ctypes

from dsm.base.limits import CHAIN_WINDOW_BYTES, PEER_SILENCE_S
from dsm.manager.peers.heartbeats import Heartbeats
from dsm.manager.peers.link import Inbox, Link
from dsm.manager.peers.messaging import Messenger
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.peers.watchdog import Watchdog
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.companies import ChainMessage
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.system.loop import CallLater

_CHAIN = int(Family.CHAIN)
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def install_peers(
    members: Messenger,
    inbox: Inbox,
    client: CoordinatorClient,
    watchdog: Watchdog,
    call_later: CallLater,
    timeout_s: float | None,
) -> Replicator:
    """Watch for silent peers, and return a replicator that uses the links.  `Heartbeats` uses `timeout_s`."""

    def send(node: int, message: ChainMessage) -> None:
        link = members.links.get(node)
        if link is not None:
            kind, company, term, position, topic, payload = message
            header = pack(
                _CHAIN, kind, 0, members.node, members.epoch, len(payload), company, topic, term, position, 0
            )
            link.send(header, payload or None)

    def receive(link: Link, fields: Fields, payload: memoryview) -> None:
        kind, company = fields.kind, fields.region
        topic, term, position = fields.count, fields.request, fields.page
        replicator.receive(link.node, ChainMessage(kind, company, term, position, topic, bytes(payload)))

    def report_filled(company: int, term: int) -> None:
        call_later(0, lambda: client.tell(-1, meta.BackupsFilled(company, term)))

    def check_silence() -> None:
        for link in list(members.links.values()):
            link.check_silence()
        call_later(PEER_SILENCE_S / 3, check_silence)

    call_later(PEER_SILENCE_S / 3, check_silence)
    heartbeats = Heartbeats(
        members, watchdog, call_later, timeout_s, lambda node: node == 0 and not members.etcd
    )
    replicator = Replicator(members.node, send, report_filled)
    inbox.families[_CHAIN] = receive
    replicator.on_enabled.append(_reuse_large_buffers)
    replicator.on_enabled.append(heartbeats.start)
    return replicator


def _reuse_large_buffers() -> None:
    """Let glibc keep the memory of freed changes.  Otherwise, each large change faults in new pages."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, 2 * CHAIN_WINDOW_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, 16 * CHAIN_WINDOW_BYTES)
