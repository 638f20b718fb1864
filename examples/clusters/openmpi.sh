#!/bin/sh
# Run the columns example with Open MPI.  All hosts need Python and this repository at the same paths.
#     examples/clusters/openmpi.sh alpha:4,beta:4
hosts=${1:?pass the hosts and their numbers of workers, such as alpha:4,beta:4}
cd "$(dirname "$0")/.." || exit
exec mpirun --host "$hosts" "$(command -v python)" columns.py --check
