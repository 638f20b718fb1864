"""TLS between hosts; see docs/internals/tls.md.

================  ===================================================================
`settings`        DSM_TLS and its files; the only module that plain clusters import
`certificates`    makes the certificate of a job
`identity`        loads and checks a certificate, a key and the trusted authorities
`connection`      a TLS socket that raises the errors of a plain one, or explains its own
`listening`       the server's side of TLS handshakes, in an event loop
`bridge`          connects a TLS socket to a local socket that carries the plain bytes
`native`          lets a manager's C code use its TLS sockets without a bridge
================  ===================================================================
"""
