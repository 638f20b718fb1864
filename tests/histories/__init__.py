"""Histories of operations on versioned pages, and the check that they are strictly serializable.

===========  ===================================================================
`checker`    searches for a serial order of a history; the simulator uses it too
`workload`   the random operations of one process, and their journal
`run`        a real cluster whose processes are killed and stopped
===========  ===================================================================
"""
