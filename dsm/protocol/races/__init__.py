"""The race check (docs/internals/races.md).

All changes to `release` memory go from a `recorder` to a `checker`.  Sampled `accesses` are compared if their
`segments` are concurrent, and choose the `suspects`.  `findings` sums up the races of both.
"""
