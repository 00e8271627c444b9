// Package writeback holds acknowledged writes in memory, and stores them in batches through a [Sink]. It does not
// decide when a write may be buffered; package delegation does.
//
// # The problem
//
// A write that waits for all replicas costs a round trip, however small it is. Buffering merges and pipelines writes,
// but the application has then been told of a success that may not come. The delegation may be revoked, a disk may be
// full, or this client may die with any subset of its requests applied. In the last case, the leader recovers the
// file's size from the chunks.
//
// # Invariants
//
//   - Batches are recorded in the order of their writes, and leave the buffer only afterwards. Batches that overlap are
//     never in flight together.
//   - Whenever this client dies, size recovery includes neither a gap nor a part of an append. See writeBatch.send.
//   - Writes are given up only if the cluster refuses them, a call has waited for the whole timeout, or the volume is
//     closed. All later writes in the buffer go with them, and each handle's [Cursor] returns the error. A
//     grouped batch outlasts the timeouts of calls, but not its delegation or the patience of [Group.Store].
//
// # Outline
//
// [Buffer.Add] copies a write into the file's open batch. That is sealed when it is full or old, or when a call needs
// it stored. One goroutine per buffer, Buffer.run, sends the sealed batches, each under an [Attempt]. After a failure
// the buffer is stranded: it refuses writes until the sink has resumed, and then sends all unrecorded batches again, or
// else discards them. An empty buffer retires from its [Table], and the next write opens a new one.
//
// The buffer of a small new file can join a [Group] instead of being flushed at its close.
//
// Buffer.mu guards a buffer's batches and flags, and precedes Table.mu, which guards only the map of buffers. Group.mu
// precedes both. None is held during a call of the sink.
package writeback
