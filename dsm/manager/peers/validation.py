"""Checks that well-formed messages from other nodes are also valid, before anything acts on them.

A peer has proven that it knows the secret, but it may have a bug or run a different build.  A message that a
correct node would never send raises `WireError`, which closes the link to that peer.  Without these checks,
the message would put the coherence engine into an impossible state (`InternalError`), which shuts down this
node.  The checks are cheap: whether this sender may send the message, whether the pages are valid, and
whether the message answers a request from this node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsm.base.limits import ADDRESS_ALIGNMENT, MAX_NODES, MAX_RANK, MAX_WORKERS_PER_NODE
from dsm.base.types import RegionInfo
from dsm.errors import UsageError, WireError
from dsm.manager.metadata.options import check_options
from dsm.protocol.coherence.engine import AnyRegion
from dsm.protocol.coherence.messages import NO_REGION, Flag, Kind, Message
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.transactions import CopyRemoval, CopySearch
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.replication.pages.region import BackedUpRegion
from dsm.protocol.wire import membership as meta

# Plain integers: comparing members of an IntEnum costs up to a microsecond.
_CONFIRM, _DATA, _INVALIDATED, _ABSENT, _LOST = (
    int(k) for k in (Kind.CONFIRM, Kind.DATA, Kind.INVALIDATED, Kind.ABSENT, Kind.LOST)
)
_EVICT, _KEEPER = int(Kind.EVICT), int(Kind.KEEPER)
_ABOUT_EVICTION = frozenset((_EVICT, int(Kind.PROBE), _KEEPER))
#: Requests to a directory node.
_REQUESTS = frozenset(int(k) for k in (Kind.GET, Kind.AHEAD))
#: Answers from holders and requesters to a directory node.
_TO_DIRECTORY = frozenset(int(k) for k in (Kind.INVALIDATED, Kind.CONFIRM, Kind.PRESENT, Kind.ABSENT))
#: Answers to a requester.
_TO_REQUESTER = frozenset(int(k) for k in (Kind.DATA, Kind.GRANT, Kind.DECLINE, Kind.VOID, Kind.LOST))


def page_message(region: AnyRegion, message: Message, sender: int) -> str | None:
    """Return the reason why a coherence message from `sender` is invalid, or None if it is valid."""
    if isinstance(region, UpdateRegion):
        return (
            None if message.node == sender else f"node {sender} has named node {message.node} as its sender"
        )
    return _sequential(region, message, sender)


def turn_message(message: Message, sender: int) -> str | None:
    """Return the reason why a message about turns from `sender` is invalid, or None if it is valid."""
    if message.region != NO_REGION:
        return f"it names region {message.region}"
    return None if message.node == sender else f"node {sender} sent it on behalf of node {message.node}"


def _mask(message: Message) -> str | None:
    mask = message.value
    if mask and not (mask & 1 and mask.bit_length() == message.count):
        return f"mask {mask:#x} does not match pages {message.page}+{message.count}"
    return None


def _sequential(region: SequentialRegion, message: Message, sender: int) -> str | None:
    page, count, node, kind = message.page, message.count, message.node, message.kind
    placement = region.placement
    if count > 1 and placement.request_end(page) < page + count:
        return f"pages {page}+{count} span more than one directory node or block"
    if kind in _ABOUT_EVICTION and (wrong := _eviction(region, message)):
        return wrong
    if kind in _REQUESTS or kind in _TO_DIRECTORY or kind == _EVICT:
        if node != sender:
            return f"node {sender} sent it on behalf of node {node}"
        if placement.directory(page) != region.node:
            return f"the directory node of page {page} is node {placement.directory(page)}"
        return _answer_to_directory(region, message) if kind in _TO_DIRECTORY else None
    if kind in _TO_REQUESTER:
        if node != region.node and kind != _LOST:  # LOST names the node that died
            return f"it answers a request from node {node}"
        if wrong := _answer_to_request(region, message):
            return wrong
    elif node == region.node and kind != _KEEPER and not _restores(region, message):
        return "it revokes pages from this node on behalf of this node"
    if kind != _DATA and placement.directory(page) != sender:
        return f"node {sender} is not the directory node of page {page}"
    return None


def _restores(region: SequentialRegion, message: Message) -> bool:
    return isinstance(region, BackedUpRegion) and bool(message.flags & Flag.FRESH)


def _eviction(region: SequentialRegion, message: Message) -> str | None:
    """Check the mask of an EVICT, PROBE or KEEPER, and that a KEEPER answers a request."""
    page, count = message.page, message.count
    if wrong := _mask(message):
        return wrong
    if message.node >= MAX_NODES:
        return f"it names node {message.node}"
    if message.kind == _KEEPER:
        request = region.evictor.requests.get(message.request)
        if request is None or not request.awaits(message):
            return f"this node did not ask to evict pages {page}+{count}"
    return None


def _answer_to_request(region: SequentialRegion, message: Message) -> str | None:
    """Check that an answer matches the requested pages.  A late answer to a finished request is allowed."""
    page, count = message.page, message.count
    request = region.requester.requests.get(message.request)
    if request is not None and not request.page <= page <= page + count <= request.page + request.count:
        return f"it covers pages {page}+{count}, but request {message.request} was for other pages"
    return None


def _answer_to_directory(region: SequentialRegion, message: Message) -> str | None:
    """Check that this node, as a directory node, is waiting for an answer."""
    page, count, node, kind = message.page, message.count, message.node, message.kind
    busy = region.directory.busy.get(page)
    if isinstance(busy, CopySearch):
        inside = busy.page <= page <= page + count <= busy.page + busy.count
        expected = inside and kind not in (_CONFIRM, _INVALIDATED) and busy.unanswered.get(node, 0) >= count
    elif busy is None or (busy.page, busy.count) != (page, count):
        expected = False
    elif isinstance(busy, CopyRemoval):
        expected = kind not in (_CONFIRM, _INVALIDATED) and bool(busy.awaiting >> node & 1)
    elif kind == _INVALIDATED:
        expected = bool(busy.awaiting >> node & 1)
    else:
        expected = busy.message.node == node and (
            kind == _CONFIRM or (kind == _ABSENT and busy.source in region.engine.dead)
        )
    return None if expected else f"node {node} sent an answer about pages {page}+{count}, but was not asked"


def from_coordinator(body: object, node: int) -> None:
    """Check a metadata message from the coordinator to this node.

    Raises
    ------
    WireError
        A value of `body` is out of range.
    """
    check = _COORDINATOR_CHECKS.get(type(body))
    if check is not None:
        check(body, node)


def _check_welcome(body: meta.Welcome, _node: int) -> None:
    _check_nodes([*(member.node for member in body.members), body.node], body.node)
    if not body.etcd and all(member.node for member in body.members):
        raise WireError("the list of live nodes lacks the coordinator")
    for region in body.regions:
        _check_region(region)
    if len(body.cluster) != 32 or body.cluster.strip("0123456789abcdef"):
        raise WireError(f"invalid cluster id {body.cluster[:40]!r}")
    _check_u32("epoch", body.epoch)


def _check_members(body: meta.Members, node: int) -> None:
    _check_nodes(body.nodes, node)
    _check_u32("epoch", body.epoch)
    if not 0 <= body.decided <= MAX_NODES:
        raise WireError(
            f"invalid MEMBERS message: decided={body.decided} is outside the range 0 to {MAX_NODES}"
        )


def _check_ranks(body: meta.Ranks, _node: int) -> None:
    for rank, where in body.missing.items():
        if not 0 <= rank <= MAX_RANK or not 0 <= where < MAX_NODES:
            raise WireError(f"invalid missing rank: {rank} on node {where}")


#: ``check(body, node)`` by message type, where `node` is the number of this node.
_COORDINATOR_CHECKS: dict[type, Callable[[Any, int], None]] = {
    RegionInfo: lambda body, node: _check_region(body),
    meta.Welcome: _check_welcome,
    meta.Members: _check_members,
    meta.Ranks: _check_ranks,
}


def question(ask: meta.WorkerQuestion) -> None:
    """Check a question to the coordinator; raise `WireError` if its worker number is out of range."""
    if not -1 <= ask.worker < MAX_WORKERS_PER_NODE:
        raise WireError(
            f"invalid question from worker {ask.worker}: worker numbers are below {MAX_WORKERS_PER_NODE}"
        )


def _check_nodes(nodes: list[int], node: int) -> None:
    if node not in nodes or any(not 0 <= each < MAX_NODES for each in nodes):
        raise WireError(f"invalid list of live nodes: {nodes[: MAX_NODES + 1]}")
    if len(set(nodes)) != len(nodes):
        raise WireError("the list of live nodes contains a duplicate")


def _check_region(region: RegionInfo) -> None:
    members = region.members
    if not members or list(members) != sorted(set(members)) or not 0 <= members[0] <= members[-1] < MAX_NODES:
        raise WireError(f"region {region.region} has invalid member nodes {members[:8]}")
    _check_u32("region", region.region)
    try:
        check_options(region.options, members)
    except UsageError as error:
        raise WireError(f"region {region.region} has invalid options: {error}") from None
    address = region.address
    if address <= 0 or address % ADDRESS_ALIGNMENT or address + region.size > 1 << 47:
        raise WireError(f"region {region.region} has an invalid address, {address:#x}")


def _check_u32(what: str, value: int) -> None:
    if not 0 <= value < 1 << 32:
        raise WireError(f"{what} {value} does not fit into 32 bits")
