"""The calls that a home executes, with or without replicas, and what they add to its vector times."""

import msgspec

from dsm.base.types import SyncObject
from dsm.protocol.sync.forgetting import decode_numbers, forget
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import ObjectTimes, Time
from dsm.protocol.wire.calls import NO_RANK, RELEASING, SyncKind

# Plain integers: comparing members of an IntEnum costs up to a microsecond.
_REMOVE_WORKER, _FORGET = int(SyncKind.REMOVE_WORKER), int(SyncKind.FORGET)
#: The calls whose vector time the next acquirer of their object must get.
_PUBLISHING = RELEASING | {SyncKind.RETURN}


class HomeCall(msgspec.Struct, array_like=True, tag=0, gc=False):
    """A message from a node to the home of an object."""

    node: int
    #: An `Op`, or RETURN, REMOVE_WORKER, CREATE or FORGET.
    kind: int
    object: int
    worker: int
    ticket: int
    a: int
    b: int
    #: The vector time of the calling node.
    time: Time = ()
    #: With replicas: the position in the node's stream, starting at 1.  Otherwise 0.
    serial: int = 0
    #: With replicas: how many replies the node has received.
    received: int = 0
    #: The object that CREATE creates.
    created: SyncObject | None = None
    #: The value that a BARRIER_WAIT brings, or the objects of a FORGET.
    value: bytes = b""


def execute_call(home: SyncHome, times: ObjectTimes, call: HomeCall, now: int) -> list[Reply]:
    """Return the replies that are due.  One with ticket 0 only acknowledges the call in a stream."""
    node, kind = call.node, call.kind
    if call.created is not None:
        home.create(call.created)
        return [Reply(node, 0)]
    if kind == _REMOVE_WORKER:
        times.join_all(call.time)
        replies = home.remove_worker(node, call.worker, now, died=call.b != 0, rank=call.a & NO_RANK)
        return [*replies, Reply(node, 0)]
    if kind == _FORGET:
        return forget(home, times, node, call.ticket, decode_numbers(call.value), call.time)
    if call.time and kind in _PUBLISHING and home.state(call.object):
        times.join(call.object, call.time)
    owner = call.worker, call.a
    return home.request(kind, call.object, node, call.ticket, owner, call.a, call.b, now, call.value)
