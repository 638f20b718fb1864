"""The coherence protocol as pure state machines: no sockets, clocks or threads.

The manager and the simulator drive the same `engine`.  The steps for a page are in C, and these modules make
the decisions.  `page_table.states` lists all transitions, `messages` defines all messages and effects, and
docs/internals/ordering.md explains the ordering rules.

`sequential` and `bounded` are the consistency models with one writer, and `updates` implements `release`.
Each has a region class that derives from `base`.
"""
