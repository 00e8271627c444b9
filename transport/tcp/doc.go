// Package tcp implements the transport over TCP, optionally with TLS 1.3. The wire format is specified in
// docs/contributing/protocol.md.
//
// One port of a node serves RPC frames, Raft's byte streams and tunnels to other nodes. Anyone may connect to it. It
// has thousands of mostly idle clients, and a few that send small calls or file data as fast as they can.
//
// A connection is set up in these steps, within one handshake timeout:
//
//  1. With credentials, mutual TLS authenticates both sides. Until then, package preauth bounds the descriptors that
//     peers can take, and handshakeGate the CPU time.
//  2. Each side sends a hello, which selects the version, the service and the features (handshake.go).
//  3. If both permit it and see the same TCP connection, they stop encrypting (plaintext.go).
//  4. A connection for file data may open a side connection for RDMA (offload.go).
//
// After that, the invariants are:
//
//   - Frames arrive whole and in order, or the connection closes. There is no way to find the next frame after an
//     error.
//   - A body between two hosts is always protected, by TLS or else by a CRC.
//   - A peer may be silent between frames for any time, but not within one, where it holds the receiver's memory.
//   - A waiting connection holds none of this package's large buffers, and has no goroutine. Callers of Recv read, and
//     callers of Send write for each other.
//   - Send returns [transport.ErrUnsent] only if no byte of its frame can have reached the peer.
package tcp
