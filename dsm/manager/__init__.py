"""The manager of a node: one process that fetches pages, with one event loop for all its work.

* The process: `__main__`, `manager` (creates and connects all other parts), `session` (the workers' socket).
* Pages: `pages`, `access`, `frames`, `payloads`, `pins`, `release`, `twins`, `regions`.
* Other nodes: `link`, `acceptor`, `joining`, `membership`, `rpc`, `validation`.
* Decisions of the coordinator: `coordinator`, `ranks`, `leases`, `leaseservers`, `metadata`.
* Synchronization: `sync`, `calls`, `lending`, `ordering`.
* Heaps and leases: `heaps`, `heappool`, `heapextents`, `heapcache`, `heapdebug`, `heapbacking`,
  `leaserequests`.
* Versioned pages and data objects: `depot`, `objectstreams`.
* Reports: `status`, `statistics`, `pagetable`, `tracing`, `resources`.
"""
