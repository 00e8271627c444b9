// Package raftstore persists a Raft member's log, term, vote and snapshots for hashicorp/raft.
//
// Raft is safe only if a member never loses an entry or a vote that it has acknowledged. A crash legitimately tears
// the last write, whereas a bad disk can corrupt any. Recovery must tell the two apart, because cutting the log at the
// first bad byte would silently drop acknowledged entries.
//
// # Invariants
//
//   - A call returns only once its data and the file's name are durable, unless [Store.DisableSync] is in effect.
//   - The log has one write in flight, so only the last can be torn. A valid frame of a later write, or a log that
//     ends before the durable marker, proves corruption.
//   - After a failed write or sync, the store refuses all writes. The exception is a write that finds the disk full,
//     which is retried once after the reserve has been released.
//   - The log reaches back to the older of two snapshots, so that either may be corrupt.
//
// [Open] verifies the snapshots, the vote and the whole log, erases a torn write, and checks that no entries are
// missing in between. Otherwise it returns [ErrCorrupt], and the member must be restored from the others.
//
// diskLog.writeMu serializes writers across their I/O. They take diskLog.mu only to update the index, so reads do not
// wait for a sync. "Storage" in metadata/DESIGN.md lists the files.
package raftstore
