"""Chaos tests: real jobs whose processes are killed and stopped, and whose links are cut, at random moments.

Run ``make chaos`` or ``PYTHONPATH=tests python -m chaos``.  The workers of each job update shared cells under
locks, and record every step in a journal.  A seed determines the events.  Afterwards the journals must show
that survivors read only values that were written, that every wait ended in time, and that every error had a
cause.  No process or file may remain.

===========  =====================================================================================
`cells`      where the shared cells are, and what they contain
`journal`    the records of a worker
`worker`     the worker of a job
`plan`       jobs and their events, drawn from a seed
`processes`  the managers and workers of a job (`manager`: a manager that prints its stacks)
`job`        one job from start to end
`checks`     what the journals must show
===========  =====================================================================================
"""
