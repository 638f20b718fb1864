"""Records the waits of workers, for profiles and the dashboard (docs/internals/profiler.md)."""
