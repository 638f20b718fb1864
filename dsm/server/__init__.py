"""The lease server, which leases a node's memory to clients over TCP.

Each module uses only those below it:

=================  ==================================================================================
`command`          ``dsm serve``
`server`           `Server`: listening sockets, memory, thread
`service`          the loop: accepts clients, expires leases, cleans memory
`connection`       the requests of one client
`channel`          the socket of one client: handshake, turns, queued replies
`clusterleases`    accessing the cluster's leases, and moving leases into the cluster
`memory`           the leased region, and zeroing the memory of ended leases
`leases`           the memory and deadline of each lease, without I/O
`quota`            a limit on the total size of buffers, with a queue of waiters
`loopcalls`        running functions in the loop's thread
=================  ==================================================================================
"""

from dsm.server.server import Server

__all__ = ["Server"]
