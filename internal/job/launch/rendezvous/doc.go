// Package rendezvous joins the instances of 'benchfs run' that a scheduler has started, one per node, into one job. See
// docs/decisions/0062-one-instance-per-node.md.
//
// Each instance learns its [Rank] from flags or the scheduler's variables, and calls [Run]. Rank 0 opens a [Server] and
// becomes the job's coordinator. The others find that server (rendezvous.go), and are admitted or refused
// (participantlist.go). From then on each instance, including rank 0, polls the server for orders, and so starts its
// node's agent and runs the command (participant.go). All exit with the same status.
package rendezvous
