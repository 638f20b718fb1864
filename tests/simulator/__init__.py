"""Deterministic simulation of whole clusters: one seed determines every interleaving.

The simulator drives the real coherence engines and synchronization objects over a simulated network.  It
models the workers in small steps: fault handler, service thread, wanted and applied tables.  Memory is
checked at every step.

==============  =================================================================================
`world`         the clock, the events, the random numbers and the trace (its text: `trace`)
`truth`         what memory must contain, and the rules that hold at every moment
`program`       instructions and calls, and random programs
`thread`        a thread, and the fault handler that it runs
`worker`        a worker process: applied table, page locks, service thread
`network`       links with random delays
`node`          the manager, which performs the effects of the engine
`failures`      crashes, cut links and stopped processes; which nodes are dead, what may be lost
`cluster`       one cluster from a seed, checked after every round
`bounded`       what differs under bounded staleness
`release`       what differs under release consistency
`pages`         versioned pages and transactions: the store and its clients
`sync`          programs with locks, barriers and other objects; with dying workers: `deaths`
`litmus`        litmus tests of memory models
`script`        scripted traces: engines driven step by step from a text file
`exploration`   all interleavings of small cases
`mutants`       deliberate bugs that the simulator must detect
`runner`        one seed with its report, or many seeds in several processes
==============  =================================================================================
"""

from simulator.cluster import Parts, Shape, SimulatedCluster
from simulator.runner import Outcome, report, rows_not_taken, run_many, run_seed
from simulator.world import Violation, World

__all__ = [
    "Outcome",
    "Parts",
    "Shape",
    "SimulatedCluster",
    "Violation",
    "World",
    "report",
    "rows_not_taken",
    "run_many",
    "run_seed",
]
