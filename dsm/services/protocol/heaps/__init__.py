"""Bookkeeping for the blocks of heaps and lease servers.  It never maps or touches memory."""
