"""Bookkeeping for the cluster's memory: addresses, blocks and leases.  It never maps or touches memory."""
