"""Simulation of versioned pages: the real depot and the real caches, with simulated threads and connections.

===========  =====================================================================
`referee`    judges the depot's answers: exclusion, fairness, deadlines, deadlocks
`depot`      the driver of the depot, and the connections to it
`takeovers`  a replicated depot on several nodes, whose leaders die
`client`     a process with its session, its cache and its clock
`program`    a thread that runs random operations and records their history
`cluster`    one run from a seed: its failures, and the checks at its end
===========  =====================================================================
"""
