#!/bin/sh
# Run the columns example over ssh.  All hosts need Python and this repository at the same paths.
#     examples/clusters/ssh.sh alpha:4,beta:4
hosts=${1:?pass the hosts and their numbers of workers, such as alpha:4,beta:4}
cd "$(dirname "$0")/.." || exit
exec dsm run --hosts "$hosts" columns.py --check
