"""Changes to the managers that a test starts.  They take effect when a fork server imports this module.

* Managers wait an hour for each other's answers, so a slow machine does not look like a dead peer.
* While the file named in the environment variable DSM_TEST_GATE exists, a manager stops halfway through the
  allocation of a large region's memory.  Tests use the pause to do something else in the meantime.
* Small nodes get huge pages too, so a test can evict them without filling a gigabyte.
"""

from __future__ import annotations

import os

from dsm.manager.eviction import residency
from dsm.manager.peers import rpc
from dsm.services.manager.heaps.eager import Backing

#: Smaller regions get their memory immediately.
_LARGE = 64 << 20

_allocate_piece = Backing._piece


def _pause_at_gate(self, job):
    here = self.frames.get(job.frames.region.region) is job.frames
    half = job.frames.region.size // 2
    if here and job.at >= half >= _LARGE // 2 and os.path.exists(os.environ.get("DSM_TEST_GATE", "")):
        return True
    return _allocate_piece(self, job)


rpc.TIMEOUT_S = rpc.Fanout.ask.__kwdefaults__["timeout_s"] = 3600.0
residency._MIN_LIMIT_FOR_HUGE_PAGES = 0
Backing._piece = _pause_at_gate
