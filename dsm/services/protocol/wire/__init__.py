"""The messages between clients and the lease server or the store."""
