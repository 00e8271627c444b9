// Package rpc multiplexes calls over the connections of package transport. Package wire defines the methods.
//
// Nodes call each other while they serve calls, bodies can have many megabytes, and any peer or disk can freeze
// without an error. A server must stay within its memory and free of deadlock through all of that, and a caller must
// learn whether a failed call may have run.
//
// # Invariants
//
//   - A request is sent at most once. [ErrUnavailable] proves that it did not run; in any doubt the error is
//     [ErrUnknown].
//   - The server responds exactly once to each call, even a canceled one, and the client reuses the call's number only
//     after that. A late reply therefore never reaches another call.
//   - When a call returns, nothing uses the caller's buffers any more.
//   - The client's reader never writes. If both readers could block in a write, full sockets would deadlock them.
//   - A call from a handler has the next higher hop, and each hop has its own workers, request memory and connections.
//     With one pool, all workers of node A could wait for B while all of B's wait for A.
//   - A handler that waits for long gives up its worker ([Park]), since the call that ends the wait may need one.
//
// # Outline
//
// The client picks a connection (connPool.choose), takes a call number and its slot, and sends (clientConn.call). The
// holder of the connection's read token, which may be the caller itself, puts the reply into the slot. Meanwhile
// keepAlive watches for a silent server, and searchRoute looks for a relay to it.
//
// The server has one reader per connection. That reserves memory before it receives a body, so a server that is short
// of memory stops reading. It then runs a quick handler itself, or registers the call and passes it to a worker
// (dispatchCall). The goroutine that ran the handler sends the reply.
//
// A connection is retired by draining: the client dials for new calls, and closes it after the last reply. That
// happens when it is idle, the server stops, the route changes, or its TLS keys are due for renewal.
package rpc
