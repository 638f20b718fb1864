"""The store: a cluster-wide service for versioned pages and the directory of data objects.

`dsm.services.manager.store` runs it in a manager, and `dsm.services.store` is the API on top of it.
docs/internals/store.md explains the design.
"""
