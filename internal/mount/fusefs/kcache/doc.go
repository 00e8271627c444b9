// Package kcache decides what the kernel may cache of a FUSE mount, and keeps that coherent: dentries, attributes,
// file sizes and pages. See also docs/decisions/0014-order-size-and-pages.md.
//
// # The problem
//
// Linux assumes that a cached FUSE file changes only through the local kernel, but here other hosts append to it and
// truncate it. The mount cannot see the kernel's state. It knows only the requests, the thread ID in their headers and
// its own responses, and it does not learn when a thread has woken up and applied a response. These parts of fs/fuse
// and mm matter; the names are those of Linux 6.1.
//
//   - A page read that comes back short is padded with zeros. filemap_read takes references to pages, then reads
//     i_size, then copies, all without a lock. If i_size lies beyond the padding, it returns those zeros as data.
//   - fuse_change_attributes and fuse_write_update_attr raise i_size before any page is evicted.
//   - A lookup, getattr or page read samples the counter attr_version before it is sent. A write, an invalidation and
//     any applied attributes advance the inode's version; we say that they disturb the requests in flight.
//     fuse_change_attributes then discards the response, and fuse_read_update_size does not lower i_size after a short
//     read. Nothing tells the mount, and the waiting read, seek or permission check uses the previous values.
//     Before Linux 5.8, an invalidation is no disturbance, so attributes in flight outlast it.
//   - Both functions also do nothing while FUSE_I_SIZE_UNSTABLE is set. We call the size frozen then.
//   - fuse_do_setattr, and fuse_iget for a create or link, apply their response however late the thread runs.
//   - A notification can raise i_size (fuse_notify_store), but none lowers it.
//
// # Invariants
//
//  1. i_size does not exceed the start of the padding in any page that a reader may hold.
//  2. A read, seek or open finds an i_size that covers the size which the mount has fetched for it.
//  3. Writeback of a mapped page changes only the bytes that this host has stored to it.
//  4. Once a recall is acknowledged, the kernel no longer uses the attribute or dentry without asking.
//
// # Outline
//
// To let a file grow, the mount holds back new readers, evicts the pages, lets the readers in progress finish, and then
// raises i_size with a store, since its own eviction has disturbed the response. To let a file shrink, it sends the
// size in a response and keeps writes, notifications and short reads from disturbing that. A page read that could still
// leave padding below i_size fails with EIO. Where the kernel does not report that a thread has finished a step, the
// mount waits for a fixed grace period, so the first two invariants depend on no thread being descheduled for longer.
// docs/contributing/consistency.md lists the other schedules that are known to break the first.
//
// pageState (pages.go) holds what is known of the kernel, and makes these decisions without locks, clocks or I/O.
// size.go and io.go carry them out. twins.go, writeback.go and bypasses.go keep the third invariant, and attrs.go and
// dentries.go with wakeups.go the fourth. twinpool.go and spill.go bound the space that twins take.
//
// # Lock order
//
//  1. The kernel's locks of a directory or file, which it holds while it waits for a response.
//  2. An inode's resize lock. Its holder waits for the kernel's page locks, so the handlers of page reads,
//     cached writes and writeback must not take it. Nor must a truncation, which suspends writeback, if
//     pages may be dirty.
//  3. The kernel's page locks, which notifications take.
//  4. Inode.mu or Dentries.mu. Neither is held during a notification or any I/O.
//  5. twinSet.mu, but never under those of 4, since it is held during I/O on the spill file. Then twinPool.mu.
package kcache
