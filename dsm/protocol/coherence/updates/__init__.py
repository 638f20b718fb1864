"""The update protocol of `release` regions: waits, pins, evictions and deaths.

The steps for single pages are in ``dsm/_native/manager/updates/``.  See docs/internals/updates.md.
"""
