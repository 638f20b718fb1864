"""The part of dsm that runs in the program's own processes: `attach`, `Node`, arrays, locks and references.

Workers never import the manager's code.  A worker and its manager communicate through the messages in
`dsm.protocol.wire.control` and the shared memory in `dsm._native`.
"""
