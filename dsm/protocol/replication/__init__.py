"""Replication without I/O: which nodes back each other up, and how changes reach them.

`planning` chooses the members of each company, `chain` delivers a leader's changes to its backups, and
`replicator` connects the chains to the services whose state they carry.  `ledger` is a ready-made service for
state that consists of keys and values, and `tracker` records which of them have changed.
`stream` makes calls take effect once despite a takeover.  docs/internals/companies.md explains the design.
"""
