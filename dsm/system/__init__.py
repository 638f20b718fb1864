"""The operating system: the event loop, processes, sockets, TLS and files."""
