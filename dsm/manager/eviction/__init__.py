"""Keeps the node within its memory limit; see docs/internals/eviction.md."""
