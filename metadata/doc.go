// Package metadata replicates the file system's metadata with Raft. It commits commands to the log, applies them to
// the state machine in metadata/state, and serves linearizable reads.
//
// # The problem
//
// Raft assumes that a member never loses what it has stored, and needs a quorum for each operation. Here disks get
// wiped, fill up or hang, most nodes have no replica at all, and reads are too frequent for a round trip each. Much of
// this package closes those gaps around hashicorp/raft.
//
// # Invariants
//
//   - The state is a function of the log. The time comes from the entry, and a replica stops rather than skip one.
//   - A read is returned only if this node was still the leader after it. A lease usually proves that: a member does
//     not vote for a while after it has acknowledged a heartbeat (leaderLease).
//   - A member that may have lost a vote or an entry does not run Raft until a leader has added it again, and does
//     not vote until it has caught up ([Membership.AddMember], [Consensus.Admit]).
//   - What a node knows about files includes every command up to its cluster map, and never goes back (dataStates).
//   - Chunks are discarded only after their nodes have a record of the command ([Service.AwaitReplication]).
//
// # The path of a command
//
//  1. [Service.Apply] adds it to the newest batch in the proposalQueue.
//  2. An idle proposeLoop stamps the batch with the time and a checksum, and hands it to Raft. No timer is involved:
//     batches grow only while all loops are busy.
//  3. Once a quorum has stored the entry, each member's fsm applies it, and publishes any new cluster map.
//  4. The leader's fsm wakes the callers. If leadership is lost before that, they get [ErrUnknownOutcome] and retry,
//     and the state machine recognizes a duplicate.
//
// # Locks
//
// Only Raft's FSM goroutine changes the state, which has its own lock for readers. The current state, cluster map and
// leadership are published through atomic pointers. A mutex without a comment guards the fields that follow it.
// leadership.mu is taken before leaderLease.mu, and Follower.mu before the lock of a pageShard.
//
// DESIGN.md describes membership and the files on disk.
package metadata
