// Package volume is the inode-level BenchFS client. Package client adds paths and file offsets on top of it, and the
// FUSE mount uses it directly. It joins the packages below it, none of which imports it; DESIGN.md lists them.
//
// # The problem
//
// Asking the metadata leader for each call would be slow. So a client holds back what it has already acknowledged:
// data in a buffer, sizes and times under a write delegation, and metadata operations in a queue. It also caches what
// it has read. All of this rests on rights that belong to a session, which the leader can recall, and which end when
// the session expires. Applications must notice none of it, unless something is lost.
//
// # Invariants
//
//   - A client sees its own calls. Before a query, the queued operations that it depends on are committed. Attributes
//     from the leader or the cache pass through sessionState.overlay. A read flushes the buffer if it overlaps it.
//   - Chunks change only within a mutation, under a write delegation. Package delegation makes those decisions.
//   - A read returns only bytes below a size that the file has had in the generation that the target knows.
//   - A handle outlives its session. The bare route.ErrSessionEnded means that a call can safely be repeated in a new
//     one. Wrapped, it means that the outcome is unknown, which is why it is compared with ==.
//   - A process that has lost a file lock modifies nothing until it has released it.
//
// # Outline
//
// A [Handle] points to an inode, which all handles of the file share, and to a binding, which registers it in one
// session. The binding of a writable handle has the session's writer for the file. A write passes through
// Handle.modify, which finds a live session, and writer.runMutation, which obtains the delegation. It is then buffered
// by mutation.bufferWrite, or sent by mutation.store. The session's queue later takes a report from the writer.
//
// # Callbacks
//
// The packages below call back into this one. What a callback may do follows from the locks that are held around it.
//
//   - session.Reporter (writer): TakeReport runs under Queue.mu, so that a report is ordered against the queued
//     operations. It must not call the queue.
//   - session.Writers (sessionState): BeginRecall runs under Stream.mu and must not block. Its result runs on a
//     goroutine of its own. AskQuotas runs within a renewal, and must not wait for another.
//   - The functions passed to Cache.Open and Cache.Update run under Cache.mu, and must not call the cache.
//   - writeback.Sink and Attempt (sink, batchMutation) run without the buffer's lock, and take writer.mu. They must not
//     take writer.ops, whose holder may be waiting for the flush.
//   - chunkio.Guard (mutation), the functions in chunkio.Config, and readahead.File.Read run without any lock of their
//     packages.
//
// # Lock order
//
// A goroutine takes these in this order. Only those marked * are held while it waits for another machine.
//
//  1. writer.ops *, then writer.acquiring *
//  2. chunkio.DirtySet.flushing *
//  3. session.Session.renewing *, then session.Stream.mu: a renewal delivers revocations
//  4. Handle.rebind, then lingerTable.mu: both close files, which queues a report
//  5. session.Queue.mu: an operation is predicted and queued in one step, which uses the next three
//  6. writerTable.mu: a writer is removed, and its close applied to the cache, in one step
//  7. metacache.Cache.mu, then session.ReadOpens.mu: a cached file is opened before it can be revoked
//  8. writer.mu: a write enters the buffer before a recall can end the right to buffer it
//  9. writeback.Buffer.mu, then writeback.Table.mu: a buffer leaves the table as it becomes empty
//  10. inodeTable.mu, then chunkio.DirtySet.mu or readahead.Window.mu
//
// sessions.opening * may follow writer.ops, and precedes locks.Table.mu. The fetch of a cluster map * may follow any
// starred lock. The gate * of a lock delegation precedes sessions.opening. All other mutexes are leaves, or precede
// only that of the wait.Group.
//
// A mutation in progress acts like a lock too, because recalls and aborts wait for its end. A write therefore flushes
// the file's buffer before it begins its mutation: the flush may need a new grant, and so an abort.
package volume
