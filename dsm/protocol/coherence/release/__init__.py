"""Home-based lazy release consistency: many writers, twins and diffs, intervals and write notices.

`region` combines the roles of a node: `requester`, `writer`, `home` and `acquirer`.  `fence` orders the
node's releases and acquires.  `replica` and `holdings` keep the backups of a replicated region, and
`home_recovery` and `takeover` recover it after a death.  `eviction` frees memory.
"""
