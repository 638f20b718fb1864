"""The messages about heaps, leases and the frames of other nodes."""
