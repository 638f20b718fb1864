"""Pages that stay writable on several nodes; see docs/internals/carried-diffs.md."""
