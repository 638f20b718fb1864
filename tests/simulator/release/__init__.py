"""Simulation of release consistency, on top of the parts that all models share.

`simulator.updates` tests the steps of the update protocol in more detail.  This model adds locks, atomics,
replicas, dying workers, timeouts and the race check.

==============  =================================================================================
`truth`         the real happens-before, and what a read may return
`program`       programs without data races, which follow a plan
`frames`        the real update protocol, on real frames
`backups`       replicas
`node`          calls that release and replies that acquire, with their vector times
`lending`       locks that are lent to the node that uses them
`failures`      what dead nodes and workers change
`cluster`       one cluster from a seed
==============  =================================================================================
"""
