"""Heaps, leases, versioned pages and data objects.  Shared arrays and synchronization need none of this.

The folders repeat the layers of the core:

* `protocol` has the state machines and messages, and does no I/O.
* `manager` runs them in a node's manager.  `dsm.manager.manager` calls each service's `install` function.
* `store` is the API of versioned pages and data objects, which workers and remote clients share.
* `worker` has the classes that a program with a node uses.  `dsm.Node` creates `NodeServices` on first use.

`dsm.server` and `dsm.client` offer the services to programs without a node.  docs/internals/services.md lists
what the services use of the core.
"""
