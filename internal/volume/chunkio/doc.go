// Package chunkio moves bytes to and from replication chains, given a file's layout and, for changes, a fencing token.
// It does not decide who may write, and it knows a file's size only through [Config].
//
// # The problem
//
// A target knows only its own chunks. Where it has no data, the file may have a hole, may have ended, or may have lost
// something. Where it has data, that may be left from an unfinished write past the end of the file. Meanwhile responses
// get lost, chains change, and a write that all replicas have acknowledged is not yet on their disks.
//
// # Invariants
//
//   - A change is applied at most once. Its retries carry the same request ID, and if the head can no longer recognize
//     that, the outcome is reported as unknown.
//   - A request that may arrive before the data in front of it is marked as out of order. If this client dies, the
//     leader's size recovery then does not extend the file over the gap.
//   - Data is returned only if the target knows no later generation than that of the reader's size. Missing data reads
//     as zeros only if it was missing between two queries of the size that both cover it, in one generation.
//   - Each change that may not be durable is in a [DirtySet] by the time its call returns. A flush reports if its chain
//     may have lost it.
//
// # Outline
//
// A call is split into pieces, each within one chunk, which run concurrently. A [Mutation] sends them to the heads of
// their chains. A [Source] reads each from the cheapest replica, straight from its data files if it is on this machine,
// and turns to another if that is slow, unreachable or corrupt.
//
// Each mutex guards the group of fields that it heads, and none is held during an RPC or a callback. The semaphore
// DirtySet.flushing is held for a whole flush.
package chunkio
