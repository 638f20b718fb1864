"""The single-writer protocol.  `bounded` reuses its roles."""
