"""The messages of the update protocol (family UPDATES), which ``dsm/_native/manager/updates/`` handles.

S is a subscriber, D the directory node, O the owner and W a writer of the pages `page` to `page + count`,
which lie in one chunk of the directory.  `value` is the sender's Lamport time.
"""

from enum import IntEnum
from typing import Final

MAX_UPDATE_BYTES: Final = 61440


class UpdateKind(IntEnum):
    """Kinds of messages, with sender and receiver.  PROTOCOL.md lists their flags and payloads."""

    #: S to D: add me to the subscribers.  Each page is answered by DATA, MEMBERS, DECLINE or LOST.
    JOIN = 1
    #: S to D: add me to the writers.  Answered by MEMBERS.
    UPGRADE = 2
    #: S to D: remove me, unless I am the last subscriber.  Answered by MEMBERS.
    LEAVE = 3
    #: S to D: the DATA from `node` has arrived.
    JOINED = 4
    #: D to each W, and to a node that has left: the owner, subscribers and writers after a request of `node`.
    MEMBERS = 5
    #: D to S: these pages do not meet the conditions of your JOIN.
    DECLINE = 6
    #: D to S: these pages were lost with `node`.
    LOST = 7
    #: W to O: my later changes also go to `node`, whose MEMBERS had the same `request`.  `value` is a
    #: time before all my changes that are in flight.
    MARKER = 8
    #: O to S, before DATA: the timestamps of the bytes that a change in flight must not replace.
    CHANGES = 9
    #: O to S: up to 15 blocks of the pages, without their leading blocks of zeros and their trailing zeros.
    #: The payload begins at block `node`.  `request` is O's latest round.
    DATA = 10
    #: W to S: changes of any regions.  `request` is the round that replaces their acknowledgement, or 0.
    UPDATE = 11
    #: S to W: I have stored all your updates.
    ACK = 12
    #: To a node that may have sent an UPDATE for a cancelled round.  Answered by PONG.
    PING = 13
    PONG = 14
    #: D to each S: a writer of these pages has died, so unsubscribe from them.
    RESET = 15
    #: D to S: repeat the JOIN that I declined because of a death, or stop waiting for a move.
    RETRY = 16
    #: S to D, after a death: answer with RECOVERED after your RESET messages for it.
    RECOVER = 17
    RECOVERED = 18
    #: W to D: I have rewritten these pages, so ask their other subscribers to leave.  Answered by DISPLACED.
    DISPLACE = 19
    #: D to each S: that request of `node`.  Answered by YIELDED.
    YIELD = 20
    #: S to D, after the LEAVE messages that need no release.
    YIELDED = 21
    #: D to W, after each YIELDED.
    DISPLACED = 22


LENGTH_LIMITS: Final = {
    kind: MAX_UPDATE_BYTES if kind.name in ("MEMBERS", "CHANGES", "DATA", "UPDATE") else 0
    for kind in UpdateKind
}
