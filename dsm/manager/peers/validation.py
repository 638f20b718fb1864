"""Checks that well-formed messages from other nodes are also valid, before anything acts on them.

A peer has proven that it knows the secret, but it may have a bug or run a different build.  A message that a
correct node would never send raises `WireError`, which closes the link to that peer.  Without these checks,
the message would put the coherence engine into an impossible state (`InternalError`), which shuts down this
node.  Each region checks the messages about its own pages (`RegionBase.check`).
"""

from collections.abc import Callable
from typing import Any

from dsm.base.limits import ADDRESS_ALIGNMENT, MAX_NODES, MAX_RANK, MAX_WORKERS_PER_NODE
from dsm.base.types import RegionInfo
from dsm.errors import UsageError, WireError
from dsm.manager.metadata.options import check_options
from dsm.protocol.coherence.messages import NO_REGION, Message
from dsm.protocol.coherence.steps import check_sender
from dsm.protocol.wire import membership as meta


def turn_message(message: Message, sender: int) -> str | None:
    """Return the reason why a message about turns from `sender` is invalid, or None if it is valid."""
    if message.region != NO_REGION:
        return f"it names region {message.region}"
    return check_sender(message, sender)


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
