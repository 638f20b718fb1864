"""Simulation of versioned pages: the real store and the real caches, with simulated threads and connections.

===========  =====================================================================
`referee`    judges the store's answers: exclusion, fairness, deadlines, deadlocks
`store`      the driver of the store, and the connections to it
`takeovers`  a replicated store on several nodes, whose leaders die
`client`     a process with its session, its cache and its clock
`program`    a thread that runs random operations and records their history
`cluster`    one run from a seed: its failures, and the checks at its end
===========  =====================================================================
"""
