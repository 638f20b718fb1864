"""Turns the nodes' recordings of waits into a summary and its files (docs/internals/profiler.md)."""
