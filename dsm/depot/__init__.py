"""The depot: a cluster-wide service that stores versioned pages and the directory of data objects.

This package contains the protocol, without sockets, threads or clocks.  `dsm.manager.depot` runs it in a
manager, and `dsm.depotclient` is the API on top of it.  docs/internals/depot.md explains the design.

===============  ====================================================================
`switchboard`    connections and sessions; passes each request to its service
`tables`         the service for versioned pages and transactions
`locks`          who holds a page, and who waits for it
`copies`         which clients may cache a page, and how their copies are invalidated
`objects`        the service for data objects: references, names and type tags
`pools`          the pools that objects are allocated from
`relay`          jobs for the processes that can reach an object's memory
`front`          with etcd: forwards a node's requests to the depot's current leader
`host`           with etcd: replicates the depot, and resumes it after a takeover
`cache`          a client's cache, and the steps of its reads and commits
===============  ====================================================================
"""
