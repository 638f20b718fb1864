"""Synchronization objects: `locks` has those with an owner, and `barriers` and `objects` have the rest."""

from dsm.worker.synchronization.locks import Condition, Lock, RWLock
from dsm.worker.synchronization.objects import Atomic, Event, Semaphore

__all__ = ["Atomic", "Condition", "Event", "Lock", "RWLock", "Semaphore"]
