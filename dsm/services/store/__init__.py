"""The API for versioned pages and data objects, which workers and remote clients share.

Every operation is written once, as a generator of requests (`dsm.services.protocol.store.cache.Steps`).  The
blocking and the asyncio classes differ only in how they run these generators.
"""
