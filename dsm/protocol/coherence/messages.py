"""Messages between coherence engines, and the effects that an engine passes to its driver.

Messages go to a role on another node or on this one.  Effects go to the driver, which is either the manager,
with real sockets and workers, or the simulator.
"""

from collections.abc import Callable
from enum import IntEnum, IntFlag
from typing import Annotated

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES
from dsm.protocol.vector_time import Time

#: Runs of pages as an array of shape (n, 2).  Each row is (page, count).  The rows are in ascending order,
#: with gaps between the runs.
type Runs = npt.NDArray[np.int64]


class Kind(IntEnum):
    """Kinds of messages, with sender and receiver.

    R is the requester, D the directory node, O the owner, and C another node with a copy.
    """

    #: R to D: send me these pages.  Each page is answered by `DATA` or `GRANT`.
    GET = 1
    #: R to D: read-ahead; send me whichever of these pages are idle.  R does not confirm their arrival.
    AHEAD = 2
    #: D to O: send these pages to `node`.
    FETCH = 3
    #: D to C: drop your copies.
    INVALIDATE = 4
    #: C to D: my workers can no longer access these pages.
    INVALIDATED = 5
    #: O to R: the pages, as payload.  A single page of up to 16 KiB may omit its trailing zeros.
    DATA = 6
    #: D to R: you may use these pages.  There is no payload, because you have a copy or (`FRESH`) the pages
    #: are untouched.
    GRANT = 7
    #: R to D: I have installed the pages (answers `DATA` with the flag `CONFIRM`).
    CONFIRM = 8
    #: D to R: these pages are busy, or have an owner although the request had `FRESH` (answers `AHEAD`).
    DECLINE = 9
    #: D to R: O died before you confirmed.  Abandon this request unless you have installed its pages.
    #: Answered by `ABSENT`, or by the `CONFIRM` that is already in flight.
    VOID = 10
    #: D to C: the owner of these pages died; which of them do you have?
    LOCATE = 11
    #: C to D: I have these pages (answers `LOCATE`).
    PRESENT = 12
    #: C or R to D: I do not have these pages (answers `LOCATE` and `VOID`).
    ABSENT = 13
    #: D to R: these pages were lost with `node`.
    LOST = 14
    #: C or O to D: I want to drop my copies of these pages.  Each page is answered by `KEEPER`.
    EVICT = 23
    #: D to C or O: do you have all of these pages?  Answered by `PRESENT` or `ABSENT`.
    PROBE = 24
    #: D to the sender of an `EVICT`: `node` keeps these pages.  If that is another node, drop your copies
    #: (`ABSENT`) or refuse (`PRESENT`).
    KEEPER = 25
    #: Thrashing node to the arbiter of turns: I want the turn.  Answered by `TURN`.
    WANT_TURN = 27
    #: Arbiter to that node: you have the turn.
    TURN = 28
    #: That node to the arbiter: I have ended my turn, or no longer want it.
    END_TURN = 29


#: The kinds of messages about turns.  They name their sender as `node`, and `NO_REGION` as their region.
TURN_KINDS = frozenset(map(int, (Kind.WANT_TURN, Kind.TURN, Kind.END_TURN)))
NO_REGION = 0


class Flag(IntFlag):
    """Flags that modify the meaning of a message."""

    #: For writing.  The node that gets the pages becomes their only holder.
    WRITE = 1
    #: The requester has a copy of these pages.
    HAVE = 2
    #: The pages are untouched, so the receiver fills its frames itself.  In a `FETCH`: send the pages from
    #: a backup store.  In an `AHEAD`: decline all but untouched pages.
    FRESH = 4
    #: Belongs to an `AHEAD`.  The data is not confirmed, and is void if an invalidation overtakes it.
    SPECULATIVE = 8
    #: The pages come from a node other than the directory node, so the requester must confirm their arrival
    #: to the directory node.
    CONFIRM = 16


class Message(msgspec.Struct, frozen=True, gc=False):
    """One coherence message.  `request` and `node` identify the request throughout a transaction."""

    kind: int
    region: int
    page: int
    count: int
    request: int
    #: The requester.  In an answer to a directory node, the node that answers; in `LOST`, the node that died.
    node: int
    flags: int = 0
    #: Depends on the kind.
    #: `GET`, `AHEAD`, `FETCH` and `DATA` under `bounded`: when the requester sent the request, by its own
    #: clock (0 on the first attempt).
    #: Other `DATA` of a region with backup batches: at least the timestamp of its pages.
    #: `EVICT`, `PROBE` and `KEEPER`: a bit mask of pages in the range, or 0 for all.
    value: int = 0


_VectorTime = Annotated[
    tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)], ...], msgspec.Meta(max_length=MAX_NODES)
]


class RowRequest(msgspec.Struct, array_like=True):
    """Asks a node to load or store pieces of rows, or to add values to them (`rows.base`)."""

    number: int
    region: int
    #: `Operation.name`.
    operation: str
    pieces: bytes
    #: The sender's vector time, for the race check.
    time: _VectorTime
    #: From this time on, by the receiver's clock, it must not perform a store.
    deadline: int
    #: The values to write.
    data: memoryview


class RowAnswer(msgspec.Struct, array_like=True):
    """Answers the `RowRequest` with the same number."""

    number: int
    #: An int16 for each piece; empty if all were served.
    routes: bytes = b""
    #: If the region is checked for races: the time that covers the additions.
    time: _VectorTime = ()
    #: The fields of a `RowError`, if the request has failed.
    status: Annotated[int, msgspec.Meta(ge=0, lt=256)] = 0
    culprit: Annotated[int, msgspec.Meta(ge=0, lt=MAX_NODES)] = 0
    reason: str = ""
    #: The sender's monotonic time in nanoseconds.
    clock: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0
    #: The served pieces of a load.
    data: memoryview = memoryview(b"")


class Level(IntEnum):
    """Access that a worker may have to a page, as encoded in the wanted and applied tables."""

    NONE = 0
    READ = 1
    WRITE = 3


class Send(msgspec.Struct, frozen=True, gc=False):
    """Send `message` to `node` (never this one).  Messages to one node arrive in order."""

    node: int
    message: Message


class SendPages(msgspec.Struct, frozen=True, gc=False):
    """Send `message` with the frames of its pages as payload, in order with `Send`.

    The frames must not be written or discarded until the kernel has accepted their last byte (ordering rule
    6).
    """

    node: int
    message: Message
    #: True if workers keep writing to the frames.  The driver then sends a copy, taken immediately, in which
    #: no aligned 8-byte word is torn.
    live: bool = False


class Lower(msgspec.Struct, frozen=True, gc=False):
    """Lower the wanted level of these pages; call `Engine.lowered(token)` once no worker has more access."""

    region: int
    page: int
    count: int
    level: int
    token: int


class Fill(msgspec.Struct, frozen=True, gc=False):
    """Write the region's fill pattern into these untouched frames."""

    region: int
    page: int
    count: int


class Raise(msgspec.Struct, frozen=True, gc=False):
    """Raise the wanted level of these pages to `level`, because their frames are complete."""

    region: int
    page: int
    count: int
    level: int


class SetExpiry(msgspec.Struct, frozen=True, gc=False):
    """Let workers read these pages until `expiry`, by the driver's clock.  A `Raise` follows."""

    region: int
    page: int
    count: int
    expiry: int


class Wake(msgspec.Struct, frozen=True, gc=False):
    """End a fault or call with a `dsm.errors.Status`."""

    waiter: int
    status: int
    #: The node that caused an error, or -1 if there is none or it is unknown.  For a successful call, the
    #: result minus 1.
    peer: int = -1


class Discard(msgspec.Struct, frozen=True, gc=False):
    """Free the memory of these obsolete frames when convenient."""

    region: int
    page: int
    count: int


class Evicted(msgspec.Struct, frozen=True, gc=False):
    """The eviction `ticket` is complete.  The page table shows which frames can be freed."""

    ticket: int


class LowerRuns(msgspec.Struct, frozen=True, gc=False):
    """Perform a `Lower` for several runs of pages, followed by a single `Engine.lowered(token)`."""

    region: int
    runs: Runs
    level: int
    token: int


class Released(msgspec.Struct, frozen=True, gc=False):
    """The release `ticket` is complete, and the node's vector time is `time`."""

    ticket: int
    time: Time


class Acquired(msgspec.Struct, frozen=True, gc=False):
    """The acquire `ticket` is complete."""

    ticket: int


class WhenSafe(msgspec.Struct, frozen=True):
    """Call `Engine.run(then)` once the company's backups have all changes that earlier effects recorded."""

    company: int
    then: Callable[[], None]


class ReadFrames(msgspec.Struct, frozen=True):
    """Copy these frames without tearing a word, and pass one copy for each page to `then` in `Engine.run`."""

    region: int
    runs: Runs
    then: Callable[[list[bytes]], None]


class WriteFrames(msgspec.Struct, frozen=True, gc=False):
    """Write restored contents into the frames from `page` on.  A `Raise` follows."""

    region: int
    page: int
    contents: bytes


class SendContents(msgspec.Struct, frozen=True, gc=False):
    """Send a `DATA` message whose payload does not come from the frames, in order with `Send`."""

    node: int
    message: Message
    contents: bytes


class SendPageReport(msgspec.Struct, frozen=True, gc=False):
    """Send an encoded `dsm.protocol.wire.page_backups.PageReport`, in order with `Send`."""

    node: int
    payload: bytes


Effect = (
    Send
    | SendPages
    | Lower
    | LowerRuns
    | Fill
    | Raise
    | SetExpiry
    | Wake
    | Discard
    | Evicted
    | ReadFrames
    | WriteFrames
    | SendContents
    | SendPageReport
    | Released
    | Acquired
    | WhenSafe
)
