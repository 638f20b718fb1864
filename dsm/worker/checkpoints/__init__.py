"""Checkpoints: the workers of a job save its shared state together, and a later job continues from it.

`schedule` decides when, `saving` and `resuming` do the work, and `team` keeps the ranks in step.
`datafiles` copies memory to and from disk.  `dsm.system.files` has the rest of the format.
"""
