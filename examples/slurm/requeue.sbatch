#!/bin/bash
# A job that can be preempted at any time. Each attempt finds the results of the last one in $BENCHFS_MOUNT/out.
#
#     sbatch --nodes=8 requeue.sbatch s3://bucket/imagenet ~/runs/42 python train.py
#
# If the last attempt was killed, run 'benchfs drain recover ~/runs/42' before you read the results.
# Exit status 75 asks for another attempt. Slurm starts that by itself if slurm.conf has RequeueExit=75.
# The mount point is outside $TMPDIR, where the dead mount of a killed job would break the scheduler's cleanup.
#
#SBATCH --requeue
#SBATCH --open-mode=append
exec benchfs run --mount "${MOUNT_POINT:-/tmp/fs-$SLURM_JOB_ID}" --attach "$1:/data" --drain "$2:/out" -- srun "${@:3}"
