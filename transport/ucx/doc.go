// Package ucx moves the large bodies of TCP connections by RDMA.
//
// UCX authenticates no peer, cannot cancel a transfer, and aborts its process on errors that it does not expect. It
// therefore runs in a child process (package helper), which shares one registered region with its parent and has no
// credentials. This package needs no cgo.
//
// Each side announces its region on a side connection. The other probes it, and reports whether it can read it. A body
// then moves in batches:
//
//  1. The sender copies a batch to slots of its region, and sends their numbers and a checksum on the main connection.
//  2. The receiver reads them by RDMA into slots of its own, copies the data out and verifies it.
//  3. On the side connection, the receiver releases the batch, or requests it over TCP if step 2 has failed.
//
// The invariants are:
//
//   - A failure of the fabric or of a helper only moves data to TCP. The sender keeps each batch until step 3.
//   - Batches are settled in the order in which they were sent, each exactly once.
//   - A slot that a read may still write to is not reused until that read has ended or its helper has exited.
package ucx
