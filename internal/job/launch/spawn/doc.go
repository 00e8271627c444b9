// Package spawn starts an agent on each node of an [Allocation]: as a child on this machine, through ssh, or as a task
// of a Slurm step. It sends the agent its plan and returns its answer, and knows nothing of what follows. If a
// scheduler has already started a process on each node, package rendezvous has those start the agents ([Instances]).
package spawn
