"""The coherence protocol as pure state machines: no sockets, clocks or threads.

The manager and the simulator drive the same `engine`.  To follow a page fault under `sequential` consistency,
read `engine`, `sequential.requester` and `sequential.serving`.  `page_table.states` lists all transitions,
`messages` defines all messages and effects, and docs/internals/ordering.md explains the ordering rules.

`sequential`, `bounded` and `release` are the consistency models.  Each has a region class that derives from
`base` and combines the roles of a node.  The package `release` is the home-based protocol; most `release`
regions use `updates` instead.
"""
