"""The messages with which nodes share their free memory."""

import struct
from enum import IntEnum

#: An offer's payload consists of runs: the offset from the header's page, and the number of pages.
OFFERED_RUN = struct.Struct("<HH")
#: An offer covers at most one section.
MAX_OFFERED_PAGES = 512


class RoomKind(IntEnum):
    """Kinds of messages in the family ROOM."""

    #: Take over these pages.  `flags` is 1 if the sender cannot continue otherwise.
    OFFER = 1
    #: Answers to an offer.  `value` is the sender's free memory in bytes.
    TAKEN = 2
    DECLINED = 3
    #: `value` is 1 if the sender is above its limit, and 0 once it is below again.
    OVERFULL = 4
