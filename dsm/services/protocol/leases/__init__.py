"""The table of leases, their tokens, and the state that a handle keeps."""
