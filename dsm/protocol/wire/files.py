"""Questions that a worker asks any node, through its own manager, to save or load an array."""

from enum import IntEnum
from typing import Annotated

import msgspec

from dsm.base.types import Offset, SourceFile

#: A region is saved in *stripes* of this size, or of one page if that is larger.
STRIPE_BYTES = 256 * 1024
#: Only one host writes each aligned *file block* of this size, the largest page size of Linux on any host.
#: An NFS client writes whole pages back, and would overwrite another host's part of a page with stale bytes.
FILE_BLOCK_BYTES = 64 * 1024
#: Maximum number of stripes that one question covers.
MAX_STRIPES = 512
#: A file that is being saved starts with this prefix and a random token.  Managers write to no other file.
TEMPORARY_PREFIX = b"\x89DSM draft\n"


class Stripe(IntEnum):
    """What a node knows about a stripe."""

    ELSEWHERE = 0
    #: The node has the current contents of all its pages.
    HERE = 1
    #: No node has touched it, and it contains zeros.
    ZEROS = 2


class ProbeSource(msgspec.Struct, frozen=True, tag=True):
    """Check that the node can read a file on demand."""

    source: SourceFile


class FindTouched(msgspec.Struct, frozen=True, tag=True):
    """List the stripes from `first` to `end` of whose use the node has a record.

    A stripe contains zeros if all `nodes` succeed and none lists it.
    """

    region: int
    first: Offset
    end: Offset
    #: The live nodes, as the worker knows them.
    nodes: tuple[int, ...]


class FindStripes(msgspec.Struct, frozen=True, tag=True):
    """Describe `count` stripes of a region."""

    region: int
    first: Offset
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_STRIPES)]


class WriteStripes(msgspec.Struct, frozen=True, tag=True):
    """Write the bytes `start` to `stop` of a region into a temporary file, at `offset`."""

    region: int
    start: Offset
    stop: Offset
    path: bytes
    token: bytes
    offset: Offset
    #: The worker's host.  Nodes on other hosts sync their own writes.
    host: str


class ReadEdge(msgspec.Struct, frozen=True, tag=True):
    """Return the bytes `start` to `stop` of a region: the node's part of a block that the worker writes."""

    region: int
    start: Offset
    stop: Offset


FileQuestion = ProbeSource | FindTouched | FindStripes | WriteStripes | ReadEdge


class AskAboutFile(msgspec.Struct, frozen=True, tag=True):
    """Pass a question to a node.  Answer: `FileAnswer`, or `Failed` if the node is lost or times out."""

    node: int
    question: FileQuestion


class FileAnswer(msgspec.Struct, frozen=True, tag=True):
    """Whether the node succeeded."""

    ok: bool
    #: For `FindStripes`: one `Stripe` for each.
    stripes: bytes = b""
    #: For `ReadEdge`.
    data: bytes = b""
    #: For `FindTouched`: runs (first, count) of stripes, and the stripe at which the node stopped searching.
    touched: tuple[tuple[Offset, Offset], ...] = ()
    end: Offset = 0
