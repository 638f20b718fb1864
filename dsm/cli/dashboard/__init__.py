"""``dsm dashboard``: a web page, JSON and Prometheus metrics for a running cluster.

Only `command` must work without the extra ``dsm[dashboard]``.
"""
