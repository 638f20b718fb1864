"""The group `kernels`: common patterns of sharing, each written with dsm and with mpi4py.

===========  ==========================================================================================
`trial`      one run of a program in one process: its size, its steps and its clock
`steady`     the plain dsm version, the MPI version and the expected result of patterns that repeat
`changing`   the same for data that moves, is overwritten or is passed under locks
`rewritten`  the dsm versions with collective operations
`running`    runs any version in one rank
`rows`       starts the runs, checks their results and compares their times
===========  ==========================================================================================
"""
