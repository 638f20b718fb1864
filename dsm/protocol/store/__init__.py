"""The store: a cluster-wide service for versioned pages and the directory of data objects.

`dsm.manager.store` runs it in a manager, and `dsm.store` is the API on top of it.  docs/internals/store.md
explains the design.
"""
