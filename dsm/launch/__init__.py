"""The launchers ``dsm run`` and ``dsm node``, which start managers and workers.

A launcher passes options to a manager on the command line.  Once it has started, the manager writes one line
of JSON, its *ready line*.  Workers get their settings from environment variables.
"""
