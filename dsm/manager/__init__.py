"""The manager of a node: one process that fetches pages, with one event loop for all its work.

* The process: `__main__`, `manager` (creates and connects all other parts), `session` (the workers' socket).
* Pages: `pages`, `access`, `frames`, `hugepages`, `payloads`, `pins`, `release`, `twins`, `regions`, `loans`.
* The short path for pages: `shortpages`, `handover`.
* Other nodes: `link`, `acceptor`, `joining`, `membership`, `heartbeats`, `rpc`, `validation`.
* Decisions of the coordinator: `coordinator`, `ranks`, `roster`, `leases`, `leaseservers`, `metadata`.
* Becoming the coordinator: `office`, `succession`, `answers`.
* Synchronization: `sync`, `calls`, `lending`, `delegation`, `records`, `barriers`, `meetings`, `ordering`.
* Heaps and leases: `heaps`, `heappool`, `heapextents`, `heapcache`, `heapdebug`, `heapbacking`,
  `heaprouting`, `leaserequests`.
* Versioned pages and data objects: `depot`, `objectstreams`.
* Replicas: `companies`, `releasebackups`, `backuppages`, `savepoints`, `syncreplicas`, `heapbackups`,
  `movabledepot`.
* The dashboard's requests: `observation`, `administration`.
* Reports: `status`, `statistics`, `pagetable`, `tracing`, `resources`.
"""
