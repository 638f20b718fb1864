"""TLS between hosts; see docs/internals/tls.md.  Clusters without TLS import only `settings`."""
