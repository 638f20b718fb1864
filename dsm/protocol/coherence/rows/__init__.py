"""Moves rows between managers, for `Node.take`, `Node.add_at` and remote access (docs/internals/rows.md)."""
