"""The coherence protocol as pure state machines: no sockets, clocks or threads.

The manager and the simulator drive the same `engine`.  C serves ordinary faults by the same rules
(``_native/manager/fast_path``).  To follow a page fault under `sequential` consistency, read
`engine`, `sequential.requester` and `sequential.serving`.  `page_table.states` lists all transitions,
`messages` defines all messages and effects, and docs/internals/ordering.md explains the ordering rules.

`sequential` and `bounded` are the consistency models with one writer, and `updates` implements `release`.
Each has a region class that derives from `base` and combines the roles of a node.
"""
