"""Synchronization objects as pure state machines.  `home.SyncHome` runs them on their home node."""
