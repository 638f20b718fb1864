"""TLS between hosts; see docs/internals/links.md.  Clusters without TLS import only `settings`."""
