"""The messages that processes exchange, their encoding, and handshakes.  There is no I/O here.

Modules whose decoders are built at import do not postpone their annotations: msgspec would compile each one
again at every start of a worker or manager.
"""
