#!/bin/sh
# `make nfs`: save a first checkpoint, and run hosts.sh in a virtual machine.
set -eu
clone=$PWD
start=$(mktemp -d .venv/nfs.XXXXXX)
trap 'rm -rf "$start"' EXIT
# Emulation is slow, so the first job runs here.  Each job on NFS can then both resume and save.
(cd "$start" && "$clone/.venv/bin/python" -m dsm run -n 3 --checkpoint saved --every 0 "$clone/tests/nfs/job.py" . 0)
FILES=$start/saved tests/machines/vm.sh amd64 tests/nfs/hosts.sh "$start/saved"
