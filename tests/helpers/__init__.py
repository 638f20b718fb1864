"""Code that the tests of several folders share.

==========================  ==========================================================================
`waiting`                   wait for a condition with a deadline
`processes`                 find the processes that a test has started, and what they are doing
`threads`                   run functions in threads, and interrupt them at a chosen moment
`commands`                  run a `dsm` command and read its output while it runs
`child_process`             a module that tests start; it reports its environment, or ends as told
`manager_patches`           changes to the managers that a test starts, such as longer timeouts
`raw_connections`           connections to a manager that can send malformed messages
`lease_servers`             a lease server process, and a client that can send malformed requests
`sync_home`                 the home of synchronization objects, called without a network
`sequential_programs`       functions that tests run in the workers of a cluster; also
                            `release_programs`, `bounded_programs`, `page_programs` and `heap_programs`
`block_cache`               a worker's cache of heap blocks in a file of its own
`diffs`                     the shim's diffs, a portable build of them, and a plain reference
`c_source`                  the functions of the shim's C files, read from the source text
`documentation`             the programs, messages and links of the pages under docs/
==========================  ==========================================================================
"""
