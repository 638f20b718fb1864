"""The messages with which nodes on one host lend frames to each other, and the layout of a loan file."""

from enum import IntEnum
from typing import Annotated

import msgspec

from dsm.base.limits import MAX_DATA_BYTES

#: Loan number n of a link uses entry ``n % ENTRIES`` of the link's loan file.
ENTRIES = 32
#: Offsets of two tables with one byte for each entry.  The borrower sets the first, the lender the second.
RETURNED, RECALLED = 0, ENTRIES
MAX_OFFER_BYTES = 128

_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]


class LoanKind(IntEnum):
    """Kinds of messages in the family LOANS."""

    #: Try to open my frames of this region.  The payload is a `FrameOffer`.
    OFFER = 1
    #: I have opened them.
    ACCEPT = 2
    #: A `DATA` message without its payload: copy the pages from my frames.
    LEND = 3


class FrameOffer(msgspec.Struct, array_like=True, frozen=True):
    """Where a process on the same host finds the sender's files."""

    pid: _Number
    loans_fd: _Number
    #: The random part of the loan file's name, which proves that `pid` is the sender.
    token: str
    frames_fd: _Number


def copy_offset(entry: int) -> int:
    """Return where a loan file keeps the contents of a recalled loan."""
    return (entry + 1) * MAX_DATA_BYTES
