// Package storeproc runs the metrics store in a child process. The Prometheus libraries can panic, deadlock or exhaust
// memory, and in the daemon, any of that would stop file service. The daemon uses a [Supervisor], and the child calls
// [Serve].
//
//   - The child may be killed at any time, since its WAL has all acknowledged samples. It dies with the daemon.
//   - Only the daemon can connect to it, by passing it sockets. TLS and access control for clients stay in the daemon.
//   - A request is forwarded only after the child has applied the current [Spec], so it never responds from an older
//     cluster map than the daemon's.
//
// While a store is wanted, the supervisor starts the child, sends the first Spec, which opens the store, and watches
// its memory and health. After a failure it kills the child and starts another, with backoff.
package storeproc
