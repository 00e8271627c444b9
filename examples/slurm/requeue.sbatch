#!/bin/bash
# A job that can be preempted at any time. Each attempt finds the results of the last one in $BENCHFS_MOUNT/out.
#
#     sbatch --nodes=8 requeue.sbatch s3://bucket/imagenet ~/runs/42 python train.py
#
# If the last attempt was killed, run 'benchfs drain recover ~/runs/42' before you read the results.
#
#SBATCH --requeue
#SBATCH --open-mode=append
exec benchfs run --mount "${TMPDIR:-/tmp}/fs-$SLURM_JOB_ID" --attach "$1:/data" --drain "$2:/out" -- srun "${@:3}"
