// Package session is the client's side of a session with the metadata leader. It reaches open files only through
// [Writers] and [Reporter], and their data only through [Pending.StoreFirst].
//
// # Problem
//
// A round trip for each stat, and a Raft commit for each create, would be too slow. So a mount serves reads from a
// [metacache.Cache], and acknowledges mutations in delegated directories before they are committed. Other clients must
// not notice either, although replies get lost, revocations overtake replies, leaders change, and this client may be
// paused for longer than its session lasts.
//
// # Invariants
//
//   - A command is applied at most once. Retries keep its sequence number, and it moves to a new session only if it is
//     known not to have been applied.
//   - Mutations are committed in the order in which the application saw them succeed. A synchronous one waits for the
//     queue, and so does the return of a delegation.
//   - A create is committed only after the data that its file had at any earlier close is stored.
//   - An acknowledged mutation that cannot be committed is recorded in Env.Losses, and fails the next fsync.
//   - A lease counts from before its request was sent, so it ends here first. There are two: that of the session,
//     during which its files and locks are safe, and a shorter one during which the cache may be used. The latter
//     begins only after all earlier revocations have been applied.
//   - A revocation is acknowledged only when neither the cache nor the kernel can serve what it takes, and the leader
//     knows of the files that were opened under it.
//
// # Outline
//
// [Session.MutateWithin] sends a synchronous command. [Delegations.Predict] instead applies one to the cache and adds
// it to the [Queue], whose goroutine commits batches of operations, together with write reports. The [Stream] keeps
// a call waiting at the leader for revocations. It applies each to the cache at once, and does the part that can block
// in the background. keepAliveLoop renews the leases and reports [ReadOpens] and usage. A session that has ended is
// never revived: its owner opens a new one, with an empty cache.
//
// # Locks
//
// The order is Session.renewing, Stream.mu, Queue.mu, the cache's lock, ReadOpens.mu. Only the first is held during an
// RPC. Queue.mu also guards the open batch and the reserved inode numbers. The other mutexes guard the fields that
// follow them, and are leaves.
package session
