"""The API for data objects; see docs/internals/store.md.

Only `data_object` and `fields` need numpy.  They are imported on first use.
"""
