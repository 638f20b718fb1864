"""The changes that a leader makes to its backup store, and the reports between nodes."""

from typing import Annotated

import msgspec

#: The only kind of message in the family BACKUP_BATCHES.  Its payload is a `PageReport`.
REPORT_KIND = 1

type _Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class StagePages(msgspec.Struct, array_like=True, tag=1):
    """A part of a backup batch.  It has no effect until `EndBackupBatch`."""

    region: int
    pages: list[_Number]
    contents: list[bytes]


class EndBackupBatch(msgspec.Struct, array_like=True, tag=2):
    """Store all staged pages with this timestamp, or discard them if the timestamp is 0."""

    timestamp: _Number


class StorePages(msgspec.Struct, array_like=True, tag=3):
    """The pages of a `release` region that a release has changed, or earlier ones for a new backup."""

    region: int
    pages: list[_Number]
    contents: list[bytes]
    timestamps: list[_Number]


class FreePages(msgspec.Struct, array_like=True, tag=4):
    """Delete pages, because another company has newer contents."""

    region: int
    pages: list[_Number]


class Holdings(msgspec.Struct, array_like=True, tag=1):
    """To a directory node after a death: pages that the sender can supply."""

    #: The number of deaths that the sender knows of.
    deaths: int
    region: int
    #: Rows of three little-endian i64: page, count, timestamp.  Timestamp 0 means that the sender has a valid
    #: frame.
    runs: bytes


class HoldingsEnd(msgspec.Struct, array_like=True, tag=2):
    """The sender has reported everything.  Its later coherence messages are valid again."""

    deaths: int
    #: The sender's time under the update protocol.
    time: Annotated[int, msgspec.Meta(ge=0, lt=1 << 52)] = 0


class Superseded(msgspec.Struct, array_like=True, tag=3):
    """These pages are safe in the sender's company, so contents with lower timestamps are obsolete."""

    region: int
    #: As in `Holdings`.
    runs: bytes


type BackupStoreChange = StagePages | EndBackupBatch | StorePages | FreePages
type PageReport = Holdings | HoldingsEnd | Superseded

encode = msgspec.msgpack.encode
decode_change = msgspec.msgpack.Decoder(BackupStoreChange).decode
decode_report = msgspec.msgpack.Decoder(PageReport).decode
