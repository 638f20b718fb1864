"""Shrinks bounded caches and histories, which would look like leaks until they are full.

The soak's fork server imports this module, so it applies to all managers and workers.
"""

import gc

from dsm.base import limits
from dsm.manager.metadata import regions
from dsm.protocol.coherence.prefetch import planner
from dsm.protocol.memory import addresses
from dsm.services.manager.heaps import requests
from dsm.services.manager.leases import coordinator as leases
from dsm.services.protocol.leases.lease_table import LeaseTable
from dsm.worker.synchronization import barriers

_ENTRIES = 8

limits.RECENT_SYNC_OBJECTS = barriers._THREAD_BARRIERS = _ENTRIES
leases._SAVED_ENDINGS = requests.CLEAN_UP_EACH = _ENTRIES
addresses.QUARANTINED_REGIONS = planner._MEMORY_GRANTS = 8 * _ENTRIES
regions.UNPACKED_REGIONS = 3  # so that a round needs only a few arrays to reach an arena
LeaseTable.__init__.__defaults__ = (_ENTRIES,)
gc.set_threshold(700, 2, 2)  # the same goes for garbage that waits for a full collection
