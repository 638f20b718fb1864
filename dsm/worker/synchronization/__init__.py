"""Synchronization objects.  Those that have an owner are in `locks`; the rest are in `objects`."""

from dsm.worker.synchronization.locks import Condition, Lock, RWLock
from dsm.worker.synchronization.objects import Atomic, Event, Semaphore

__all__ = ["Atomic", "Condition", "Event", "Lock", "RWLock", "Semaphore"]
