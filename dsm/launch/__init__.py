"""The launchers ``dsm run`` and ``dsm node``, which start managers and workers.

A launcher passes options to a manager on the command line.  Once it has started, the manager writes one line
of JSON, its *ready line*.  Workers get their settings from environment variables.

==============  =====================================================================================
`run`, `node`   the two subcommands: their options and what they print
`job`           one run of a program, from starting the first process to the exit status
`managers`      managers as child processes
`processes`     workers and other child processes, and their descendants
`remote`        managers and workers on other hosts
`ssh`           host lists, and the command that logs in to a host
`agent`         the process that runs a host's manager and workers for `remote`
`tunnel`        messages and streams between `remote` and `agent`
`streams`       the output of many processes on one terminal, and keyboard input for rank 0
`signals`       signal handling in the event loop
`tracebacks`    finds out which worker caused a failure
`options`       options that both subcommands share
==============  =====================================================================================
"""
