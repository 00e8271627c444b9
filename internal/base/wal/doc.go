// Package wal implements a segmented, checksummed write-ahead log with group commit, and a [Follower] that delivers its
// records to other systems.
//
// A sync per record would limit throughput to the disk's latency, and a crash can leave any part of the last write
// behind. So concurrent appends share one write and one sync, and the log keeps these invariants:
//
//   - Only one write is in progress. In a synced log, only the last write of a segment can thus be torn. Each frame
//     names the write that it was part of, by which readers tell a torn write from corruption.
//   - A reopened log starts a new segment, so torn data needs no repair.
//   - Readers see a record only once its write has succeeded. That of a failed append may still appear after a restart.
//   - The newest segment is never dropped, so positions only increase, unless a power loss takes unsynced segments.
//
// Append adds its record to the pending batch. The first caller of a batch waits for writeMu, closes the batch, writes
// and syncs it, publishes the segment's new size, and wakes the others.
package wal
