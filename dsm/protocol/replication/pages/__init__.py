"""Lets pages with `sequential` or `bounded` consistency survive the loss of nodes.

Before a written page leaves a node, and at every memory release, the node saves all its dirty pages in one
backup batch (`batches`).  Each member of the node's company keeps the result (`backup_store`).  After a
death, the survivors rebuild the directories from their copies and backup stores (`recovery`).  `region` and
`roles` adapt the coherence protocol, and `service` connects the parts.  Nothing here does I/O.
"""
