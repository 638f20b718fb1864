"""Lets pages survive the loss of nodes.  Nothing here does I/O.

A node saves the pages that it has written in the backup stores of its company (`backup_store`).  For
`sequential` and `bounded` regions, it does so in backup batches (`batches`), and `region` and `roles` adapt
the coherence protocol.  `updates` does both jobs for `release` regions.  After a death, the survivors rebuild
the directories from their copies and backup stores (`directories`).  `service` connects the parts.
"""
