"""Bookkeeping for the cluster's memory: addresses, arenas and eviction.  It never maps or touches memory."""
