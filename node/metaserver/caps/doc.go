// Package caps is the metadata leader's table of capabilities: what each session may cache or has open, and the stream
// of revocations that tells it otherwise. It performs no I/O and reads no clock.
//
// # Problem
//
// Once a mutation is acknowledged, no mount may serve the old state from its cache. Yet a mutation must not wait for
// mounts that are idle or dead, and recording what they cache must cost no commit. So the table is in memory and lasts
// for one term, and a mount may use what it holds only during a short lease.
//
// # Invariants
//
//   - The table errs toward holding too much. Whatever a session may cache has a holding, or is implied by a directory
//     delegation or by a cover, which is one holding on a directory that stands for its unchanged files.
//   - A grant is recorded before the state is read again, and a change is observed before it is acknowledged. So one of
//     the two always notices the other.
//   - Bits stay in a holding until their revocation is acknowledged, and beyond that if they were granted again.
//   - A lease is granted only together with all queued revocations. A mutation therefore waits for the acknowledgment
//     or for the end of the lease that the holder had then, and not at all for a holder without one.
//   - Until that wait is over, [Table.OutstandingAt] finds it under each name and inode that the mutation has changed,
//     and later changes of those inherit it.
//
// # When a capability is revoked
//
// This is the complete list. First come the rights to cache. A command revokes them after it is applied and before it
// is acknowledged. Except in the last four rows, the session that acts is spared.
//
//	Event                                 Holders of                   Lose                  Decided in
//	size or times of a file change,       CapRead on it                CapRead               revokeAttrs
//	  or a write delegation is granted
//	mode, owner, links or xattrs change   CapAuth or CapRead on it     both                  revokeAttrs
//	a directory's attributes change       as for a file                CapAuth, not listing  revokeAttrs
//	a name is removed or replaced         CapName on its inode         that entry            revokeName
//	any entry changes                     CapRead on the directory     that entry            revokeEntry
//	that has happened maxStrikes times    CapRead on the directory     CapRead               revokeEntry
//	a directory is to be delegated        CapAttrs or CapChildren      both, and its files   Table.ClearDirectory
//	a directory is to be shared           CapRead on it                CapRead               Table.ClearListing
//	a name is reserved                    any on its file, or a cover  that entry, CapAttrs  Table.ClearName
//	a file is to be replaced by its copy  CapRead on it, or a cover    CapRead               Table.BeginReplace
//	many files are being removed          CapName, or a cover          likewise, for others  Table.Sweep
//	the table is nearly full              the most holdings            an eighth of them     startEvictions
//	a stream is full                      that stream                  all that they cache   revokeAll
//
// Delegations are rights to change something. They must survive a failover, so package state records them and says what
// conflicts with them. Package metaserver recalls them through the same stream, before the request can proceed.
//
//	Right            Recalled when                                  By                 If the holder is silent
//	CapExcl          another session uses the directory or a file   recallListed       taken when its lease ends
//	                   in it, or a quota comes to govern it
//	CapExcl, shared  another session uses the whole directory; a    recallListed       likewise
//	                   quota; after a failover, any of its names
//	  one name       another session uses that reserved name        recallName         likewise, with the share
//	CapWrite         a command has a state.WriteConflict with it    resolveConflicts   fenced after RecallTimeout
//	  report only    another session needs the file's attributes    refreshAttr        likewise
//	  report only    a power failure has ended it                   recallLostWriters  reads of the file wait
//	CapLock          another session requests, tests or awaits a    startLockRecall    the request is refused
//	                   lock that could conflict
//	  report only    a lock is to be reported as a conflict         confirmLocks       the lock counts as held
//	CapExcl and      a snapshot of a tree that it could change           quiescence         the snapshot fails
//	  CapWrite
//
// CapOpen is never revoked. It ends with the last close or the session. A new term ends all holdings without a message:
// the leader waits for [Table.GraceEnd], and each mount empties its cache when it learns of the term.
//
// # Locks
//
// Table.mu guards all holders, holdings and revocations. It may be taken under the lock of the metadata state, and is
// the last in the order.
package caps
