"""Simulation of release consistency, on top of the parts that all models share.

==============  =================================================================================
`truth`         the real happens-before, and what a read may return
`program`       programs without data races, which follow a plan
`frames`        twins and diffs
`node`          calls that release and replies that acquire, with their times and write notices
`lending`       locks that are lent to the node that uses them
`failures`      what dead nodes and workers change
`cluster`       one cluster from a seed
==============  =================================================================================
"""
