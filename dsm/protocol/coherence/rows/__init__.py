"""`Node.take` and `Node.add_at` between managers (docs/internals/rows.md)."""
