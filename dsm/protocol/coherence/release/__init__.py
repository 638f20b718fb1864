"""Home-based lazy release consistency: many writers, twins and diffs, intervals and write notices.

`region` combines the roles of a node: `requester`, `writer`, `home` and `acquirer`.  `fence` orders the
node's releases and acquires.  `replicas` keeps the backups of a replicated region, and recovers it after a
death.  `eviction` frees memory.
"""
