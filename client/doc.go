// Package client is the supported Go API for BenchFS. [Dial] returns an [FS], whose methods mirror
// the functions of package os; [File] mirrors os.File, and [FS.FS] adapts to io/fs. Cluster
// administration is in package [github.com/benchfs/benchfs/client/admin].
//
// # Consistency and durability
//
// There is no write-back cache. When a call returns, its effect is visible to all clients (but see
// [File] on readahead) and survives a crash of this process or of a daemon. File data survives
// power loss only after Sync.
//
// # Errors and retries
//
// Calls are retried across leader failover and node restarts, and a retried mutation is applied at
// most once. If a call fails with [ErrUnavailable] or a context error, it may or may not have been
// applied. If the client's session expires, it starts a new one and reclaims its open files. Those
// that it cannot reclaim, such as deleted ones, return ESTALE.
package client
