// Package nodedir creates, locks, finds and removes the directories in which a job's nodes keep their data:
//
//	SCRATCH/benchfs-ID/                 the cluster's directory, which local nodes share
//	SCRATCH/benchfs-ID/secret-RUN       the secret of one run
//	SCRATCH/benchfs-ID/NODE/            a node's directory ([Dir]), locked while it has an agent
//	SCRATCH/benchfs-ID/NODE/data/       the daemon's data
//	SCRATCH/benchfs-ID/NODE/drive2      a symlink to the node's directory on its second drive, and so on
package nodedir
