// Package locks tracks a client's advisory locks.
//
// # Problem
//
// The leader decides who holds a lock, but a client cannot simply forward requests. A caller can be killed while its
// request is in flight. The session can expire, and POSIX has no way to tell a process that its lock is gone. The
// kernel releases a file's locks only after close(2) has returned. And a commit per request is too slow for a
// database.
//
// # Invariants
//
//   - An owner's requests for a file are applied in order, and each is pursued until its outcome is known.
//   - Before a command is sent, its session is recorded with the owner or delegation. So the next session knows every
//     place where the leader may have a lock.
//   - Before a lock can pass on, buffered writes are flushed, queued mutations committed and failed writes fenced.
//   - Each held lock is recorded at the leader, queued, covered by a delegation that is recorded, or marked as lost.
//     Those who may rely on a lost lock get [ErrLost] until it is released.
//
// # Outline
//
// [Table.Set] queues a request behind its owner's last one (table.go). After a streak of requests for a file, the table
// obtains a delegation, and grants plain successes by itself. For anything else, and on a recall, it sends the held
// locks to the leader and returns the delegation (delegation.go). After an expiry, [Table.StartReclaim] moves locks and
// delegations to the new session, and marks as lost those that another client has taken meanwhile (lost.go).
// The locks of a file that no other client knows yet are granted at once, and queued like its create (queued.go).
// Before the leader reports a lock to another program, [Table.Recall] finds out whether its file is closed (closed.go).
// Under a delegation, mapped pages are written back before its return instead of before each unlock (stores.go).
//
// Table.mu guards all owners, requests and delegations, and is released for RPCs. A delegation's gate is taken before
// it and held across them.
package locks
