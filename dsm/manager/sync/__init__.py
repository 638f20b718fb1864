"""Locks, barriers and other synchronization objects; see docs/internals/synchronization.md."""
