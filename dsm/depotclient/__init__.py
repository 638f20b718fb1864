"""The API for versioned pages and transactions, which workers and remote clients share.

Every operation is written once, as a generator of requests (`dsm.depot.cache.Steps`).  The blocking and the
asyncio classes differ only in how they run these generators.

================  ===========================================================================
`pages`           `VersionedPages`, `PageLock`, `Transaction`, and the methods that open them
`asyncpages`      the same classes for asyncio
`pagesteps`       the operations behind both
`asynchronous`    runs operations on one connection that all tasks share
`session`         a session with the depot: blocking connections, and the thread for notices
================  ===========================================================================
"""
