"""The single-writer protocol.  The other consistency models reuse its roles."""
