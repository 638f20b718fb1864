"""The API for data objects, which workers and remote clients share.  See docs/internals/objects.md.

==============  =============================================================================
`asynccalls`    what differs for asyncio
`calls`         the methods of nodes and clients
`files`         the file format
`dataobject`    `DataObject`, and how one is created
`fields`        describes the data: one array, or named arrays, strings and Arrow tables
`pools`         `ObjectPool`
`transfers`     one-sided gets, puts and atomic operations
`handles`       `ObjectHandle`
`runner`        turns a generator of requests into a blocking method or a coroutine
`session`       a process's references, and the jobs that the depot relays to it
`memory`        the bytes of an object in this process
==============  =============================================================================

Only `dataobject` and `fields` need numpy.  They are imported on first use.
"""
