"""Chaos tests with replicas: nodes fail one after another, and the survivors must not notice.

Run ``make chaos`` or ``PYTHONPATH=tests python -m survival``.  `program` is what the workers do and check,
and `job` causes the failures.  The package `chaos` tests clusters without replicas.
"""
