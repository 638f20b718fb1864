"""A `bounded` region with replicas.

The owner copies a requested page immediately, but sends the copy only after a later backup batch is safe.  So
a reader never sees a value that the owner's death could undo.
"""

from __future__ import annotations

import numpy as np

from dsm.protocol.coherence.bounded import (
    BoundedDirectory,
    BoundedEvictor,
    BoundedHolder,
    BoundedRegion,
    BoundedRequester,
)
from dsm.protocol.coherence.messages import Flag, Message, ReadFrames, SendContents, SetExpiry
from dsm.protocol.replication.pages.region import BackedUpRegion
from dsm.protocol.replication.pages.roles import BackedUpDirectory, BackedUpHolder, BackedUpRequester

_WRITE = int(Flag.WRITE)
#: The expiry of an owner's page.  While it is clean, it is read-only and so looks like a copy to workers.
NEVER = 1 << 62


class BackedUpBoundedRequester(BackedUpRequester, BoundedRequester):
    """A requester whose own pages never expire."""

    region: BackedUpBoundedRegion

    def install(self, message: Message) -> None:
        """Install pages or copies."""
        if message.flags & _WRITE:
            for page, count in self.live_runs(message):
                self.region.effects.append(SetExpiry(message.region, page, count, NEVER))
        super().install(message)

    def _advance_clock(self, message: Message) -> None:
        if message.flags & _WRITE:  # a copy carries the time of its request instead
            super()._advance_clock(message)


class BackedUpBoundedDirectory(BackedUpDirectory, BoundedDirectory):
    """A directory of owners that restores pages from backup stores."""


class BackedUpBoundedHolder(BackedUpHolder, BoundedHolder):
    """A holder that delays copies of dirty pages (ordering rule 27)."""

    def _send_copy(self, data: Message) -> None:
        region = self.region
        if region.batcher.is_safe(region, data.page, data.count):
            super()._send_copy(data)
            return

        def copied(contents: list[bytes]) -> None:
            send = SendContents(data.node, data, b"".join(contents))
            region.batcher.save(lambda: region.effects.append(send))

        region.effects.append(
            ReadFrames(region.number, np.array([[data.page, data.count]], np.int64), copied)
        )


class BackedUpBoundedRegion(BackedUpRegion, BoundedRegion):
    """One region with replicas under `bounded` consistency."""

    requester_class = BackedUpBoundedRequester
    directory_class = BackedUpBoundedDirectory
    holder_class = BackedUpBoundedHolder
    evictor_class = BoundedEvictor

    requester: BackedUpBoundedRequester
