"""Move data objects between two ranks with MPI's one-sided operations, without copying them first.

    mpirun -n 2 python examples/clusters/mpi_windows.py

A pool attaches each of its extents to a dynamic window once.  On InfiniBand, MPI then registers that memory
with the network card.  Rank 1 reads rank 0's objects into its own, and writes their squares back.
"""

import numpy as np
from mpi4py import MPI

import dsm

SIZES = [10, 1000, 500_000] * 4

comm, node = MPI.COMM_WORLD, dsm.attach()
assert comm.size == 2, "start two ranks"
window = MPI.Win.Create_dynamic(comm=comm)


def attach(memory: np.ndarray) -> np.ndarray:
    window.Attach(memory)
    return memory


pool = node.pool(f"rank {comm.rank}", kind="eager", register=attach, deregister=window.Detach)
for size in SIZES:
    obj = node.new_object(size, pool=pool)
    if comm.rank == 0:
        obj.array[:] = np.arange(size)
        with obj.registration() as mine:
            comm.send(mine.address, dest=1)
            comm.recv(source=1)  # the block must last until the other rank's transfers are complete
        assert np.array_equal(obj.array, np.arange(size) ** 2)
    else:
        with obj.registration() as mine:
            target = comm.recv(source=0), mine.nbytes, MPI.BYTE
            window.Lock(0)
            window.Get([obj.data, MPI.BYTE], 0, target)
            window.Flush(0)
            obj.array **= 2
            window.Put([obj.data, MPI.BYTE], 0, target)
            window.Unlock(0)
        comm.send(None, dest=0)

usage = pool.info()
counts = comm.gather(usage.registrations)  # mpirun can mix the lines of several ranks
for rank, count in enumerate(counts or ()):
    print(f"rank {rank}: {len(SIZES)} objects, registrations: {count}", flush=True)
pool.close()  # detach the extents before freeing the window
window.Free()
