#!/bin/sh
#SBATCH --job-name=dsm-columns
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --time=5
#
# Activate the environment that has dsm, and submit this from the top of the repository:
#     sbatch examples/clusters/slurm.sh
srun --kill-on-bad-exit python examples/columns.py --check
