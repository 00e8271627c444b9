// Package metacache holds the names, attributes and extended attributes that one session of a mount may use without
// asking the metadata leader. Under a directory delegation, it also predicts the results of mutations. It performs no
// I/O.
//
// # Problem
//
// Once a mutation has returned on any host, no mount may serve the old state. The leader therefore grants capabilities
// with its replies, and revokes them before it acknowledges a change. But a revocation can overtake the reply that it
// concerns, a mount can be cut off, and the kernel keeps a copy of whatever it is given.
//
// # Invariants
//
//   - Something is stored only if the leader of the current term will revoke it. The exception is the size and times of
//     a contended directory, which are used for maxLag. The session's own commands cause no revocation, and must be
//     passed to [Cache.PutMutation]. What they may change is not served while they are in flight.
//   - A reply is stored only if its subject has not changed here since the [Ticket] that was taken before the request.
//   - Contents are valid until they are revoked, but usable only during a lease. A mount that is cut off thus stops by
//     itself, and an idle one keeps its cache without renewing anything.
//   - No TTL that is lent to the kernel outlasts the lease. The files are recorded per directory, so that a
//     revocation of the directory can invalidate them (loans.go).
//   - A mutation is predicted only if it is certain to succeed at the leader with the same result.
//
// # Outline
//
// store.go stores replies, cache.go and directory.go serve and revoke them. An inode's scope is the directory whose
// delegation would cover it: its own if it is one, or else that of its links. [Cache.Apply] predicts a mutation by
// running the state machine's code on the inodes that it names (apply.go). That needs either an exclusive delegation of
// their scopes, or a share of the directory and a reservation of each name (share.go). private.go tells which files no
// other client knows.
//
// Three files make guesses that affect only speed: scan.go which files are read next, ahead.go which directories are,
// and takeover.go which directories will pass to another mount.
//
// Cache.mu guards everything. Exported methods take it, and nearly all others expect it to be held.
package metacache
